"""Snapshots that no group can save outlast a reboot on the node's disk."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from orchestrator.adapters.ray.cluster.node_drain import park_snapshots, unpark_snapshots
from tests.users import needs_root
from workers.agent.state.inheritance import SnapshotInheritance
from workers.agent.state.parking import SnapshotParking
from workers.system.processes import AGENT_MARK, CLUSTER_MARK, MARK
from workers.system.unix_users import folder_of_user

KEY, USER = "job-abcdefghijkl.1", 61234


@pytest.fixture
def shm() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        Path(folder).chmod(0o1777)
        yield Path(folder, "shm")


def keep(shm: Path, uid: int) -> Path:
    folder = (shm if uid == os.geteuid() else folder_of_user(shm, uid)) / f"{KEY}.0@owner"
    (folder / "copies-7").mkdir(parents=True)
    (folder / "copies-7" / "state").write_text("weights")
    SnapshotInheritance(folder, "n0").begin(1, 0, 0)
    for path in (folder.parent, *folder.parent.rglob("*")):
        os.chown(path, uid, -1)
    return folder


@pytest.mark.parametrize("uid", [os.geteuid(), pytest.param(USER, marks=needs_root)])
def test_snapshots_return_without_links_and_pipes(shm: Path, tmp_path: Path, uid: int) -> None:
    folder, parking = keep(shm, uid), SnapshotParking("n0", shm, tmp_path)
    (folder / "copies-8").symlink_to("/etc")
    (folder / "link").symlink_to("/etc/passwd")
    os.mkfifo(folder / "pipe")
    assert parking.find_unsaved({KEY}) == SnapshotParking("n1", shm, tmp_path).find_unsaved(()) == []
    parking.park(*parking.find_unsaved(()), lambda: None)
    shutil.rmtree(folder.parent)
    with pytest.raises(ConnectionError), unpark_snapshots(parking, pytest.fail):
        raise ConnectionError("the node does not start")
    shutil.rmtree(folder.parent)  # a second reboot
    with unpark_snapshots(parking, pytest.fail):
        assert folder.exists()
    assert {path.name: path.stat().st_uid for path in folder.rglob("*")} == dict.fromkeys(("copies-7", "state", "lineage.json"), uid)
    assert ((folder / "copies-7" / "state").read_text(), parking.list_parked()) == ("weights", [])


@needs_root
def test_root_reads_only_what_the_job_may_read(shm: Path, tmp_path: Path) -> None:
    (keep(shm, USER) / "copies-7" / "secret").touch(0o600)
    parking = SnapshotParking("n0", shm, tmp_path)
    with pytest.raises(PermissionError):
        parking.park(*parking.find_unsaved(()), lambda: None)
    assert not list(tmp_path.rglob("lineage.json"))


def test_a_sparse_file_takes_neither_the_disk_nor_the_time_of_other_jobs(shm: Path, tmp_path: Path) -> None:
    os.truncate(keep(shm, os.geteuid()) / "copies-7" / "state", 1 << 40)
    parking = SnapshotParking("n0", shm, tmp_path)

    def check_disk() -> None:
        assert not any(path.stat().st_size for path in tmp_path.rglob("state"))

    with pytest.raises(OSError, match="sparse"):
        parking.park(*parking.find_unsaved(()), check_disk)


def test_small_files_cannot_fill_the_disk(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.agent.state.parking.FREE_SHARE", 1.0)
    monkeypatch.setattr("workers.agent.state.parking.CHUNK_BYTES", 1000)
    folder, parking = keep(shm, os.geteuid()), SnapshotParking("n0", shm, tmp_path)
    for name in "ab":
        (folder / name).write_bytes(bytes(999))
    with pytest.raises(OSError, match="nearly full"):
        parking.park(*parking.find_unsaved(()), lambda: None)


@needs_root
def test_another_users_folder_of_the_same_name_displaces_nothing(shm: Path, tmp_path: Path) -> None:
    folder, parking = keep(shm, 0), SnapshotParking("n0", shm, tmp_path)
    keep(shm, USER)
    for unsaved in parking.find_unsaved(()):
        parking.park(unsaved, lambda: None)
        shutil.rmtree(unsaved.path)
    for parked in sorted(parking.list_parked(), key=lambda one: one.uid, reverse=True):
        parking.put_back(parked)
    assert (folder / "copies-7" / "state").read_text() == "weights"


@pytest.mark.parametrize(("parent", "parked"), [("sh", 1), ("raylet", 0)])
def test_only_a_living_node_prevents_the_copy(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, parent: str, parked: int) -> None:
    monkeypatch.setattr("orchestrator.adapters.ray.cluster.node_drain.RANKS_END_S", 0)
    folder = keep(shm, os.geteuid()).rename(shm / f"{KEY}.0@{os.getpid()}")
    parking, said = SnapshotParking("n0", shm, tmp_path), list[str]()
    (tmp_path / parent).symlink_to("/bin/sh")
    agent = f"{MARK}={folder.name} {AGENT_MARK}=$$ sh -c 'echo; read _'"
    with subprocess.Popen([tmp_path / parent, "-c", 'sh -c "$0"; :', agent], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        park_snapshots(parking, set(), lambda: True, said.append)
    assert (len(parking.list_parked()), len(said)) == (parked, 1)


@pytest.mark.parametrize(("old", "new", "same"), [("local-1", "gpu7", True), ("gpu7", "local-1", True), ("local-2", "gpu7", False)])
def test_the_first_machine_knows_its_old_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str, new: str, same: bool) -> None:
    monkeypatch.setenv(CLUSTER_MARK, "a cluster")
    SnapshotInheritance(tmp_path, old).begin(1, 0, 0)
    assert bool(SnapshotInheritance(tmp_path, new).lineage) == same
