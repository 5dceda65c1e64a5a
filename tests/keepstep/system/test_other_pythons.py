"""A job's command may start any supported Python, which has NumPy but neither KeepStep nor xxhash."""

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import xxhash
from uv import find_uv_bin

import keepstep
from keepstep.frameworks.site.sitecustomize import READS_VARIABLE
from keepstep.launcher import launcher
from keepstep.system.xxh3 import LIBRARY, load_system_library
from tests.keepstep.local_runs import newest_step
from tests.workers.local_ranks import ranked
from workers.preparation.runtime import PreparedRuntime

pytestmark = pytest.mark.exhaustive
NODE_VERSION = f"3.{sys.version_info.minor}"
OTHER_VERSIONS = [version for version in ("3.10", "3.11", "3.12", "3.13", "3.14", "3.15") if version != NODE_VERSION]
SCRIPT = """
import keepstep, numpy
run = keepstep.start()
run.restore(weights=numpy.arange(200_000.0))
run.step()
"""


@pytest.fixture(scope="module")
def python(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    venv = tmp_path_factory.mktemp("python") / "venv"
    if subprocess.run([find_uv_bin(), "venv", "-q", "--no-python-downloads", "-p", request.param, venv], check=False).returncode:
        pytest.skip(f"needs Python {request.param}")
    subprocess.run([find_uv_bin(), "pip", "install", "-q", "-p", venv, "numpy"], check=True)
    return venv / "bin/python"


def train(home: Path, python: Path, has_library: bool) -> str:
    """Run SCRIPT as a rank, and return its log."""
    if not has_library:
        (home / LIBRARY).touch()  # it hides the system's

    async def case() -> str:
        async with ranked(home, SCRIPT, command=("env", f"LD_LIBRARY_PATH={home}", str(python), "case.py")) as one:
            await one.all_ended()
            return one.log(0)

    return asyncio.run(case())


@pytest.mark.skipif(load_system_library() is None, reason="the system has no libxxhash")
@pytest.mark.parametrize("python", OTHER_VERSIONS, indirect=True)
def test_another_version_takes_valid_snapshots_with_the_systems_library(python: Path, tmp_path: Path) -> None:
    log = train(tmp_path, python, has_library=True)
    assert newest_step(tmp_path / "shm") == 1, log


@pytest.mark.parametrize("python", [NODE_VERSION], indirect=True)
def test_the_nodes_version_needs_no_library(python: Path, tmp_path: Path) -> None:
    log = train(tmp_path, python, has_library=False)
    assert newest_step(tmp_path / "shm") == 1, log


@pytest.mark.parametrize("python", OTHER_VERSIONS, indirect=True)
def test_without_the_library_the_error_names_the_package(python: Path, tmp_path: Path) -> None:
    assert f"KeepStep needs the package xxhash in {python}" in train(tmp_path, python, has_library=False)


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Start launchers from a folder like that of `uv tool install`."""
    for package in (keepstep, xxhash):
        shutil.copytree(package.__path__[0], tmp_path / "tool" / package.__name__)
    (tmp_path / "tool/other_package.py").touch()
    monkeypatch.setattr(launcher, "START_SCRIPT", str(tmp_path / "tool/keepstep/launcher/start.py"))


SPAWNS = f"""
import importlib.util, multiprocessing
from keepstep.data import Batches
assert not importlib.util.find_spec("other_package")
if __name__ == "__main__":
    child = multiprocessing.get_context("spawn").Process()
    child.start(), child.join()
    assert child.exitcode == 0
    exec({SCRIPT!r})
"""


@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize("python", ["3.10", "3.12", "3.15"], indirect=True)
@pytest.mark.parametrize("command", ["python", "python -B", "env {}"], ids=["fork", "cold", "below another program"])
def test_the_users_python_gets_only_our_keepstep_and_needs_no_library(python: Path, tmp_path: Path, command: str) -> None:
    (tmp_path / LIBRARY).touch()
    (tmp_path / "older/keepstep").mkdir(parents=True)
    (tmp_path / "older/keepstep/__init__.py").write_text("raise SystemExit('the older one')")
    variables = {"LD_LIBRARY_PATH": str(tmp_path), "PYTHONPATH": str(tmp_path / "older"), READS_VARIABLE: "none"}

    async def case() -> str:
        words = (*command.format(python).split(), "case.py")
        async with ranked(tmp_path, SPAWNS, runtime=PreparedRuntime(python=str(python)), command=words, env=variables) as one:
            await one.all_ended()
            return one.log(0)

    assert asyncio.run(case()) == ""
    assert newest_step(tmp_path / "shm") == 1
