"""Records: small files in which a job's trainings leave facts for later starts, and for a retry."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from keepstep.protocol.rank_config import RECORDS_VARIABLE, RankConfig
from keepstep.system.nfs import revalidate

CONCURRENT = "concurrent"  # a rank has run several trainings at the same time


def find_record(config: RankConfig, name: str, job: str | None = None) -> Path:
    """Return the path of a record of this job, or of the ``job`` from which it has started."""
    own_job = os.environ.get("KEEPSTEP_JOB_ID", "")
    root = os.environ.get(RECORDS_VARIABLE) or os.environ.get("KEEPSTEP_CHECKPOINT_DIR")
    folder = f"{root or config.shm}/.stages-{own_job}"
    return Path(folder.replace(own_job, job) if job and own_job else folder, name)


def has_record(config: RankConfig, name: str, job: str | None = None) -> bool:
    return os.path.exists(revalidate(find_record(config, name, job)))


def leave_record(config: RankConfig, name: str) -> None:
    path = find_record(config, name)
    with contextlib.suppress(OSError):  # full storage must not end a training
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()


def remove_record(config: RankConfig, name: str) -> None:
    with contextlib.suppress(OSError):
        find_record(config, name).unlink()
