"""A job from a release that did not expand ``env`` keeps its values."""

from __future__ import annotations

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from keepstep.common.validation.env_expansion import VariableExpansion
from orchestrator import backups, maintenance
from orchestrator.adapters.db.store import SqlStore
from orchestrator.core.experiments.studies.compare import build_compared_specs
from orchestrator.core.spec.job_spec import MAX_TEXT_BYTES
from orchestrator.settings import ServerSettings

RELEASE = Path(__file__).parents[3] / "releases/0.2"
ENV = {"PROMPT": "é $HOME ${HOME} $$ 5$", "LONG": "$" * (MAX_TEXT_BYTES // 2)}


@pytest.mark.slow
@pytest.mark.parametrize("by_restore", [False, True])
def test_dollar_signs_stay_in_a_job_and_its_rivals(empty_url: str, tmp_path: Path, by_restore: bool) -> None:
    shutil.copytree(RELEASE / "storage", tmp_path / "storage")
    backup = Path(shutil.copy(RELEASE / "backup.db", tmp_path))
    with closing(sqlite3.connect(backup)) as old, old:
        job_id, text = old.execute("SELECT id, spec FROM jobs WHERE name = 'suspended'").fetchone()
        spec = json.loads(text) | {"env": ENV, "secrets": {}, "command": ["echo", "$HOME"]}
        spec |= {"study": {"kind": "compare", "others": [dict(spec)]}}
        old.execute("UPDATE jobs SET spec = ? WHERE id = ?", (json.dumps(spec), job_id))
    settings = ServerSettings(state_dir=tmp_path, database_url=empty_url)
    if by_restore:
        backups.restore_database(settings, backup, force=True)
    else:
        with backups.backup_file(backup, "ro") as source, maintenance.open_database(empty_url) as target:
            backups.copy_database(source, target)
    maintenance.upgrade_database(settings)
    with maintenance.open_database(empty_url) as engine:
        stored = SqlStore(engine).job(job_id).spec
    assert [VariableExpansion(job.env, {"HOME": "/home"}).values for job in build_compared_specs(stored, stored.study).values()] == [
        ENV,
        ENV,
    ]
    assert stored.command == ("echo", "$HOME")
