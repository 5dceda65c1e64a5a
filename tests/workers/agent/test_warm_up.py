"""A warm-up builds the runtime that the job's agent will look for, and leaves nothing else."""

from __future__ import annotations

import os
import select
import subprocess
import sys
from pathlib import Path

import pytest

from tests.users import needs_root
from tests.workers.local_agents import run_warm_up
from tests.workers.make import spec
from workers.agent import warm_up
from workers.contract.group_spec import RuntimeSpec
from workers.preparation.context import CannotPrepare


def test_the_cleanup_does_not_hold_the_output_of_its_worker() -> None:
    """Before a worker of Ray exits, it waits for the end of that output. So each would wait for the other."""
    program = (
        "import os; from workers.system.exit_cleanup import sweep_at_exit; sweep_at_exit('job-none.1'); os.closerange(1, 3); os.read(0, 1)"
    )
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", program], stdin=pipe, stdout=pipe, stderr=pipe) as process:
        for output in (process.stdout, process.stderr):
            assert output is not None
            assert select.select([output], [], [], 30)[0]
            assert output.read() == b""
        assert process.poll() is None


@pytest.mark.slow
def test_it_imports_the_framework_once(tmp_path: Path) -> None:
    (tmp_path / "torch.py").write_text(f"open({str(tmp_path / 'imports')!r}, 'a').write('.')")
    job = spec(1, job_id=f"job-{os.urandom(6).hex()}", framework="pytorch", bundle_url=None, env={"PYTHONPATH": str(tmp_path)})
    assert run_warm_up(job) is None
    assert (tmp_path / "imports").read_text() == "."


@needs_root
def test_a_lock_that_another_user_has_planted_is_refused(tmp_path: Path) -> None:
    (planted := tmp_path / "scratch/job").mkdir(parents=True)
    planted.parent.chmod(0o1777)
    (planted / "pylock.toml").touch()
    os.chown(planted, 4242, 4242)
    job = spec(1, framework="plain", runtime=RuntimeSpec(packages=("numpy",)), bundle_url=None, storage_url=str(planted))
    with pytest.raises(CannotPrepare, match="all users can write in"):
        warm_up._copy_job(job, tmp_path / "home")
