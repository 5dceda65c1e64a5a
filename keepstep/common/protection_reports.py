"""Reports a rank's protection to its agent, and refuses a level below the job's minimum."""

from __future__ import annotations

import contextlib
import json
import threading
from dataclasses import asdict

from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.protection import ProtectionReport
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import StatusPage, StatusView

COUNTING = "keepstep.frameworks.pytorch.monitoring.step_counter"  # loaded only with PyTorch
# Name of the attached state of a stage that comes after a training without snapshots.
FOLLOWS_STEP_DOWN = "follows_step_down"
# The kernel's ids of threads inside such a training; the status page shows another one.
stepped_aside: set[int] = set()


class ProtectionTooLow(Exception):
    """The job demands more protection than this training gets."""


def open_status_page(environment: RankConfig) -> contextlib.closing[StatusPage]:
    assert environment.shm is not None
    return contextlib.closing(
        StatusPage.open(NodeFiles(environment.shm).status_page(environment.place.rank))
    )


def is_reporting(status: StatusView) -> bool:
    return status.reports_steps and status.phase is not RankPhase.DONE


def publish_protection(environment: RankConfig, report: ProtectionReport) -> None:
    """Leave the report for the agent.

    Raises ProtectionTooLow; the job then ends even if the script catches that.
    """
    assert environment.shm is not None
    with contextlib.suppress(OSError):  # full shared memory must not end training
        write_atomically(
            NodeFiles(environment.shm).protection(environment.place.rank),
            json.dumps(asdict(report)).encode(),
        )
    if report.level.is_below(environment.min_protection):
        raise ProtectionTooLow(report.describe_refusal(environment.min_protection))


def withdraw_protection(environment: RankConfig) -> bool:
    """Take back the last report, because snapshots begin. Return whether there was one."""
    assert environment.shm is not None
    try:
        NodeFiles(environment.shm).protection(environment.place.rank).unlink()
    except OSError:
        return False
    return True


def require_protection(report: ProtectionReport) -> None:
    """Apply ``report`` to a training that has neither restored nor stepped down.

    Raises ProtectionTooLow.
    """
    environment = read_environment()
    if environment.shm is None or threading.get_native_id() in stepped_aside:
        return
    files = NodeFiles(environment.shm)
    rank = environment.place.rank
    with contextlib.suppress(OSError, ValueError), open_status_page(environment) as status_page:
        status = status_page.read()
        is_covered = files.protection(rank).exists() or (
            is_reporting(status) and status.restored_at
        )
        if is_covered and not status.has_left_trainer:
            return
        # The job still has the level of that one.
        follows_training = status.has_left_trainer or status.phase is RankPhase.DONE
        if follows_training:
            status_page.detach()
        if follows_training or report.level.is_below(environment.min_protection):
            publish_protection(environment, report)
