"""Our programs never import from the current folder. It may be a cloned repository, or writable by other users."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.api.conftest import Running
from tests.cluster.conftest import KEEPSTEP
from tests.users import lay_traps
from workers.system.private_files import OTHERS

SOURCES = Path(__file__).parents[3]


@pytest.fixture
def hostile_cwd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder, full of modules that must never be imported."""
    folder = lay_traps(tmp_path / "cloned")
    monkeypatch.chdir(folder)
    return folder


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "command",
    [
        pytest.param(["submit", "-d", "-f", "job.yaml"], id="submit"),
        pytest.param(["ls"], id="ls"),
        pytest.param(["doctor"], id="doctor"),
        pytest.param(["db", "upgrade"], id="db"),
        pytest.param(["down"], id="down"),
    ],
)
def test_a_command_imports_nothing_from_the_current_folder(server: Running, hostile_cwd: Path, command: list[str]) -> None:
    (hostile_cwd / "code").mkdir()
    (hostile_cwd / "job.yaml").write_text(json.dumps({"name": "a", "framework": "plain", "command": ["true"], "working_dir": "code"}))
    done = subprocess.run([KEEPSTEP, *command], capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode in ((0, 1) if command == ["doctor"] else (0,)), done.stderr


@pytest.mark.exhaustive
def test_the_server_imports_nothing_from_there_and_writes_only_private_files(hostile_cwd: Path, tmp_path: Path) -> None:
    """The server runs until it needs Ray, which is unavailable. Only its user can read the files that it wrote by then."""
    environment = os.environ | {"KEEPSTEP_RAY_ADDRESS": "127.0.0.1:1"}
    command = [KEEPSTEP, "up", "--port", "0", "--state-dir", str(tmp_path / "state")]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment, timeout=60)
    assert (done.returncode, "cannot connect to 127.0.0.1:1" in done.stderr) == (2, True), done.stderr
    written = {path.name: path.stat().st_mode & OTHERS for path in (tmp_path / "state").iterdir()}
    assert {"server.log", "server.lock", "token", "keepstep.db", "storage"} <= written.keys()
    assert set(written.values()) == {0}


def test_every_module_that_we_start_is_started_with_a_safe_path() -> None:
    files = [path for folder in ("api", "orchestrator", "workers", "benchmarks") for path in (SOURCES / folder).rglob("*.py")]
    starts = {str(path.relative_to(SOURCES)): re.findall(r'(?:"-P", )?"-m", ', " ".join(path.read_text().split())) for path in files}
    # These start a job's Python, which may be too old for -P. The doctor does so in a folder of its own.
    in_a_jobs_python = ("preflight.py", "gpu_doctor/jobs.py", "launch/options.py")
    found = {path: words for path, words in starts.items() if words and not path.endswith(in_a_jobs_python)}
    assert len(found) >= 5
    assert {word for words in found.values() for word in words} == {'"-P", "-m", '}
