"""Ray's folder stays small, and comes back after a cleaning."""

import contextlib
import os
import shutil
import socket
from pathlib import Path

import pytest

from orchestrator.cluster.processes import ray_node
from orchestrator.cluster.processes.session_folder import MAX_DEAD_BYTES, MAX_DEAD_FILES, MAX_LOG_BYTES, SessionFolder, logs_to_remove
from orchestrator.cluster.session import LONG_RUN_SETTINGS


@pytest.mark.parametrize(
    ("name", "is_removed"),
    [
        ("worker-ab12-01000000-8.err", True),
        ("python-core-worker-ab12_8.log", True),
        ("python-core-driver-01ff_8.1.log", True),
        ("event_CORE_WORKER_8.log", True),
        ("event_EXPORT_TASK_8.log", True),
        ("event_EXPORT_ACTOR.log", False),
        ("worker-ab12-01000000-7.out", False),
        ("python-core-worker-ab12_7.1.log", False),
        ("raylet.1.out", False),
        ("gcs_server.out", False),
    ],
)
def test_only_old_logs_of_dead_workers_are_removed(name: str, is_removed: bool) -> None:
    many = {Path(f"worker-{number}-01-9.out"): 1 for number in range(MAX_DEAD_FILES)}
    for newer in (many, {Path("worker-0-01-9.out"): MAX_DEAD_BYTES}):
        assert logs_to_remove(newer | {Path(name): 1}, living={7}) == [Path(name)] * is_removed
    assert logs_to_remove({Path(name): 1}, living={7}) == []


def test_a_log_that_ray_does_not_rotate_starts_over(tmp_path: Path) -> None:
    (log := tmp_path / "logs" / "raylet.err").parent.mkdir()
    log.touch()
    for size, left in ((MAX_LOG_BYTES, MAX_LOG_BYTES), (MAX_LOG_BYTES + 1, 0)):
        os.truncate(log, size)
        SessionFolder(tmp_path, tmp_path).trim_logs()
        assert log.stat().st_size == left


def test_no_log_is_trimmed_through_a_symlink_that_replaced_the_folder(tmp_path: Path) -> None:
    (weights := tmp_path / "logs" / "model.pt").parent.mkdir()
    weights.touch()
    os.truncate(weights, MAX_LOG_BYTES + 1)
    (private := tmp_path / "private").symlink_to(tmp_path)
    with contextlib.suppress(PermissionError):
        SessionFolder(private, private).trim_logs()
    assert weights.stat().st_size


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_takes_its_folder_back(tmp_path: Path) -> None:
    (private := tmp_path / "tmp" / "private").mkdir(parents=True)
    private.parent.chmod(0o1777)
    (private / "planted").touch()
    os.chown(private, 12345, 12345)
    SessionFolder(private, private / "ray" / "session").tend()
    assert (private.stat().st_uid, os.listdir(private)) == (0, ["ray"])


def test_living_sockets_and_certificates_come_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # for short paths
    (sockets := Path("private/ray/session/sockets")).mkdir(parents=True)
    Path("private/head.pem").write_text("certificate")
    folder = SessionFolder(Path("private"), sockets.parent)
    with socket.socket(socket.AF_UNIX) as raylet:
        raylet.bind(str(sockets / "raylet"))
        raylet.listen()
        folder.tend()
        for _ in range(2):
            shutil.rmtree("private")
            folder.tend()
            with socket.socket(socket.AF_UNIX) as worker:
                worker.connect(str(sockets / "raylet"))
    assert Path("private/head.pem").read_text() == "certificate"
    assert Path("private").stat().st_mode & 0o077 == 0
    (sockets / "raylet").unlink()
    folder.tend()
    assert list(sockets.iterdir()) == [], "the next raylet needs that name"


def test_a_node_that_restarts_removes_its_broken_links(tmp_path: Path) -> None:
    (sockets := tmp_path / "private/ray/session_2026/sockets").mkdir(parents=True)
    (sockets / "raylet").symlink_to("/proc/0/fd/3")
    (sockets / "raylet.1").touch()
    with ray_node._prepare_ray_folder(tmp_path / "private/ray"):
        assert os.listdir(sockets) == ["raylet.1"]


def test_the_images_have_the_same_settings_for_ray() -> None:
    words = (Path(__file__).parents[4] / "deploy/containers/Dockerfile").read_text().split()
    assert {f"{name}={value}" for name, value in LONG_RUN_SETTINGS.items()} <= set(words)
