"""A warm-up builds the runtime that the job's agent will look for, and leaves nothing else."""

from __future__ import annotations

import os
import pickle
import secrets
import select
import shutil
import subprocess
import sys
import zipfile
from dataclasses import replace
from pathlib import Path

import pytest

from tests.cluster.conftest import wait_for
from tests.users import needs_root
from tests.workers.make import spec
from tests.workers.preparation.index import wheel
from workers.agent import warm_up
from workers.contract.group_spec import RuntimeSpec
from workers.preparation import cache
from workers.preparation.context import CannotPrepare, PreparationContext
from workers.preparation.node import prepare_node
from workers.system.processes import leftover_groups

PROGRAM = """
import pickle, sys
from workers.agent.warm_up import NodeWarmUp, Secrets
spec = pickle.loads(bytes.fromhex(sys.argv[1]))
print(NodeWarmUp().run(spec, Secrets(), spec.job_id), flush=True)
sys.stdin.read()
"""


@pytest.mark.exhaustive
def test_only_the_runtime_stays_after_a_kill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(cache.ROOT, str(tmp_path / "cache"))
    name, data = wheel("mine", "1.0")
    with zipfile.ZipFile(tmp_path / "code.zip", "w") as bundle:
        bundle.writestr(name, data)
    (storage := tmp_path / "job").mkdir()
    runtime = RuntimeSpec(packages=(f"./{name}",), inherit=True)
    job = spec(1, framework="plain", runtime=runtime, bundle_url=bundle.filename, storage_url=str(storage))
    first = PreparationContext(job, "first", tmp_path, dict(os.environ), {}, lambda: None)
    python = Path(prepare_node(first, is_first=True).python)
    first.close()
    cache.set_writable(python.parents[2], True)
    shutil.rmtree(python.parents[2])

    own_id = "job-" + "".join(secrets.choice("abcdefgh") for _ in range(12))
    command = [sys.executable, "-c", PROGRAM, pickle.dumps(replace(job, job_id=own_id)).hex()]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "None\n"
        assert leftover_groups(own_id)
        process.kill()
    wait_for("its folders are gone", lambda: not leftover_groups(own_id))
    assert python.exists()
    assert not list(storage.rglob(f"*-{process.pid}.log"))
    assert {path.name for path in storage.iterdir()} <= {"pylock.toml", "preparation"}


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


@needs_root
def test_a_lock_that_another_user_has_planted_is_refused(tmp_path: Path) -> None:
    (planted := tmp_path / "scratch/job").mkdir(parents=True)
    planted.parent.chmod(0o1777)
    (planted / "pylock.toml").touch()
    os.chown(planted, 4242, 4242)
    job = spec(1, framework="plain", runtime=RuntimeSpec(packages=("numpy",)), bundle_url=None, storage_url=str(planted))
    with pytest.raises(CannotPrepare, match="all users can write in"):
        warm_up._copy_job(job, tmp_path / "home")
