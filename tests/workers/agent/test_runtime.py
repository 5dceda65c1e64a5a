"""Launcher and ranks run in an environment that has only ``keepstep``, NumPy and xxhash."""

from __future__ import annotations

import asyncio
import json
import venv
from pathlib import Path

import numpy
import pytest
import xxhash

import keepstep
from tests.workers.local_ranks import ranked
from workers.preparation.runtime import PreparedRuntime

pytestmark = pytest.mark.slow

SCRIPT = """
import importlib.util, json, os, shutil, sys, time, numpy, keepstep
run = keepstep.start()
state = run.restore(state={"w": numpy.arange(9.0)}).state
run.step(state=state)
server = [name for name in ("workers", "psutil", "fsspec", "pydantic") if importlib.util.find_spec(name)]
print(json.dumps([sys.executable, shutil.which("python"), os.environ["OF_RUNTIME"], os.umask(0o037), server]))
time.sleep(300)
"""


@pytest.fixture
def runtime(tmp_path: Path) -> PreparedRuntime:
    venv.create(tmp_path / "venv", symlinks=True)
    (packages,) = tmp_path.glob("venv/lib/python*/site-packages")
    for folder in (Path(module.__file__).parent for module in (keepstep, numpy, xxhash)):
        (packages / folder.name).symlink_to(folder)
    return PreparedRuntime(("sh", "-c", 'umask 037; exec "$@"', "sh"), str(tmp_path / "venv/bin/python"), {"OF_RUNTIME": "yes"})


def test_a_job_trains_without_the_server(tmp_path: Path, runtime: PreparedRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONPATH", raising=False)

    async def job() -> None:
        async with ranked(tmp_path, SCRIPT, runtime=runtime, snapshot_every_steps=1) as node:
            await node.until(lambda: node.log(0).endswith("]\n") or not node.ranks.living)
            assert node.ranks.living, node.log(0)
            assert json.loads(node.log(0).splitlines()[-1]) == [runtime.python, runtime.python, "yes", 0o037, []]

    asyncio.run(job())
