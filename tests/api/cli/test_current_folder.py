"""Our programs never import from the current folder. It may be a cloned repository, or writable by other users."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from keepstep.client.errors import SettingsError
from orchestrator.cluster.driver.client import ClusterAddress, DriverClient
from orchestrator.cluster.processes import cluster_record, cluster_starter
from orchestrator.errors import Unavailable
from tests.api.conftest import Running
from tests.cluster.conftest import KEEPSTEP
from tests.users import TRAPPED, lay_traps
from workers.system.private_files import OTHERS

SOURCES = Path(__file__).parents[3]


@pytest.fixture
def trapped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder."""
    folder = lay_traps(tmp_path / "cloned")
    monkeypatch.chdir(folder)
    return folder


def test_the_traps_work(trapped: Path) -> None:
    done = subprocess.run(["python", "-c", "import json"], capture_output=True, text=True, check=False)
    assert (done.returncode, TRAPPED in done.stderr) == (99, True)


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
def test_commands(server: Running, trapped: Path, command: list[str]) -> None:
    (trapped / "code").mkdir()
    (trapped / "job.yaml").write_text(json.dumps({"name": "a", "framework": "plain", "command": ["true"], "working_dir": "code"}))
    done = subprocess.run([KEEPSTEP, *command], capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode in ((0, 1) if command == ["doctor"] else (0,)), done.stderr


@pytest.mark.exhaustive
def test_the_server(trapped: Path, tmp_path: Path) -> None:
    """The server runs until it needs Ray, which is unavailable. Only its user can read the files that it wrote by then."""
    environment = os.environ | {"KEEPSTEP_RAY_ADDRESS": "127.0.0.1:1"}
    command = [KEEPSTEP, "up", "--port", "0", "--state-dir", str(tmp_path / "state")]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment, timeout=60)
    assert (done.returncode, "cannot connect to 127.0.0.1:1" in done.stderr) == (2, True), done.stderr
    written = {path.name: path.stat().st_mode & OTHERS for path in (tmp_path / "state").iterdir()}
    assert {"server.log", "server.lock", "token", "keepstep.db", "storage"} <= written.keys()
    assert set(written.values()) == {0}


@pytest.mark.exhaustive
def test_the_process_that_speaks_to_ray(trapped: Path, tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match=r"cannot connect to 127\.0\.0\.1:1"):
        DriverClient(ClusterAddress("127.0.0.1:1", {}, "test"), tmp_path / "said", lambda: None, lambda: None)


@pytest.mark.slow
def test_the_program_that_starts_ray(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It imports Ray, and then finds too few GPUs."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    cluster = cluster_record.ClusterRecord("aa11", "", "t", str(lay_traps(tmp_path / "temporary")), nodes=1, gpus_per_node=1)
    cluster_record.save_cluster(tmp_path, cluster)
    with pytest.raises(SettingsError, match="gpus-per-node"):
        cluster_starter.launch_cluster(tmp_path, cluster, 60)


def test_every_module_that_we_start_is_started_with_a_safe_path() -> None:
    files = [path for folder in ("api", "orchestrator", "workers", "benchmarks") for path in (SOURCES / folder).rglob("*.py")]
    starts = {str(path.relative_to(SOURCES)): re.findall(r'(?:"-P", )?"-m", ', " ".join(path.read_text().split())) for path in files}
    found = {path: words for path, words in starts.items() if words and not path.endswith("preflight.py")}  # a job's command
    assert len(found) >= 5
    assert {word for words in found.values() for word in words} == {'"-P", "-m", '}
