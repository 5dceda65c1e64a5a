"""Checkpoints in storage are atomic. Every kind of damage is detected."""

import itertools
import json
import multiprocessing
import os
import resource
import signal
import sys
import threading
from pathlib import Path
from typing import Any

import fsspec
import numpy as np
import pytest

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.checkpoint_format import FOLDER
from keepstep.snapshot.slots import list_snapshots
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.tree import StateError
from keepstep.system import resource_limits
from tests.keepstep.conftest import shm as shm  # a fixture
from tests.keepstep.restored import read_staged
from workers.checkpoint import catalog
from workers.checkpoint.catalog import (
    list_checkpoints,
    remove_checkpoint,
    remove_uncommitted,
    stage_checkpoint,
    unstage_checkpoint,
    verify_checkpoint,
)
from workers.checkpoint.writer import commit_checkpoint, write_share
from workers.contract.agent_messages import CheckpointProblem, RestoreRejection

NODES, PER_NODE = 2, 2
WORLD = NODES * PER_NODE


def shared(step: int) -> dict[str, Any]:
    return {"model": {f"w{i}": np.arange(100 * (i + 1), dtype=np.float32) + step for i in range(6)}, "lr": step / 10}


def own(step: int, rank: int) -> dict[str, Any]:
    return {"parts": {"data": {"sample": step}}, "random": np.arange(4) + rank}


def nodes(shm: Path) -> list[tuple[Path, list[int]]]:
    return [(shm / f"node{n}", [n * PER_NODE + i for i in range(PER_NODE)]) for n in range(NODES)]


def save(shm: Path, url: str, step: int, attempt: int = 1, generation: int = 0) -> str:
    """All that ranks, agents and coordinator do for one checkpoint; returns its URL."""
    shares = []
    for index, (folder, ranks) in enumerate(nodes(shm)):
        folder.mkdir(exist_ok=True)
        for local, rank in enumerate(ranks):
            SnapshotWriter(folder, RankPosition(rank, WORLD, local, PER_NODE, generation), restored=0).write(
                step, shared(step), own(step, rank), pin=True
            )
        shares.append(write_share(folder, url, step, attempt, generation, index, NODES, ranks))
    return commit_checkpoint(url, "job", attempt, generation, step, WORLD, shares, started_at=10.0, now=12.5).url


def check_staged(shm: Path, url: str, step: int) -> None:
    for folder, ranks in nodes(shm):
        assert stage_checkpoint(url, folder, "staged", ranks, WORLD) is None
        for rank in ranks:
            found = read_staged(folder / "staged", rank, WORLD)
            np.testing.assert_equal((found.step, found.shared, found.own), (step, shared(step), own(step, rank)))
        unstage_checkpoint(folder, "staged")
        assert not (folder / "staged").exists()


@pytest.fixture(params=["path", "file", "memory"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    if request.param == "memory":
        yield f"memory://keepstep-{os.getpid()}/job"
        filesystem = fsspec.filesystem("memory")
        if filesystem.exists(f"/keepstep-{os.getpid()}"):
            filesystem.rm(f"/keepstep-{os.getpid()}", recursive=True)
    else:
        yield str(tmp_path / "job dir") if request.param == "path" else f"file://{tmp_path}/job"


def test_saved_checkpoints_can_be_listed_staged_and_removed(shm: Path, url: str) -> None:
    assert list_checkpoints(url) == []
    first, second = save(shm, url, 100), save(shm, url, 200, generation=1)
    refs = list_checkpoints(url)
    assert [(r.url, r.step, r.attempt, r.generation, r.record and r.record.world_size, r.problem) for r in refs] == [
        (second, 200, 1, 1, WORLD, None),
        (first, 100, 1, 0, WORLD, None),
    ]
    assert verify_checkpoint(first) is None
    check_staged(shm, first, 100)
    check_staged(shm, second, 200)
    remove_checkpoint(second)
    assert [r.step for r in list_checkpoints(url)] == [100]
    remove_checkpoint(second)  # again is harmless


def truncate(path: Path, keep: int) -> None:
    os.truncate(path, keep if keep >= 0 else max(0, path.stat().st_size + keep))


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 0x04
    path.write_bytes(data)


def swap(folder: Path) -> None:
    a, b, c = folder / "rank-1.safetensors", folder / "rank-2.safetensors", folder / "c"
    a.rename(c), b.rename(a), c.rename(b)


DAMAGE: dict[str, Any] = {
    "empty file": lambda f: truncate(f / "shared-0.safetensors", 0),
    "half a file": lambda f: truncate(f / "shared-1.safetensors", (f / "shared-1.safetensors").stat().st_size // 2),
    "ten bytes short": lambda f: truncate(f / "rank-3.safetensors", -10),
    "flipped data byte": lambda f: flip(f / "shared-0.safetensors", -7),
    "flipped header byte": lambda f: flip(f / "shared-0.safetensors", 20),
    "flipped manifest byte": lambda f: flip(f / "manifest.json", 200),
    "half a manifest": lambda f: truncate(f / "manifest.json", 300),
    "empty manifest": lambda f: truncate(f / "manifest.json", 0),
    "no manifest": lambda f: (f / "manifest.json").unlink(),
    "manifest only": lambda f: [p.unlink() for p in f.iterdir() if p.name != "manifest.json"],
    "swapped files": swap,
    "binary manifest": lambda f: (f / "manifest.json").write_bytes(b"\x80\x05\xff"),
    "list for a manifest": lambda f: (f / "manifest.json").write_text("[1]"),
    "empty folder": lambda f: [p.unlink() for p in f.iterdir()],
    "a folder for a file": lambda f: ((f / "shared-0.safetensors").unlink(), (f / "shared-0.safetensors").mkdir()),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_checkpoint_is_never_staged(shm: Path, tmp_path: Path, damage: str) -> None:
    url = save(shm, str(tmp_path), 100)
    DAMAGE[damage](Path(url))
    assert verify_checkpoint(url) is not None
    (listed,) = list_checkpoints(str(tmp_path))
    problems = [listed.problem or stage_checkpoint(url, folder, "staged", ranks, WORLD) for folder, ranks in nodes(shm)]
    assert {problem.why for problem in problems if problem} == {RestoreRejection.DAMAGED}
    assert not list(shm.glob("*/.staged*"))


def test_newer_format_is_refused(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = Path(save(shm, str(tmp_path), 100))
    outer = json.loads((folder / "manifest.json").read_text())
    outer["manifest"]["format"] = 99
    (folder / "manifest.json").write_text(json.dumps(outer))
    (ref,) = list_checkpoints(str(tmp_path))
    assert ref.problem == CheckpointProblem(
        RestoreRejection.UNSUITED, "the manifest has format 99, but this version reads only up to 3. Use a newer KeepStep"
    )
    assert verify_checkpoint(str(folder)) == ref.problem


def test_commit_refuses_an_incomplete_checkpoint(shm: Path, tmp_path: Path) -> None:
    url = str(tmp_path)
    save(shm, url, 100)
    shares = [write_share(f, url, 100, 1, 1, i, NODES, ranks) for i, (f, ranks) in enumerate(nodes(shm))]
    with pytest.raises(StateError, match=r"saved ranks \[0, 1\], but the group has 4"):
        commit_checkpoint(url, "job", 1, 1, 100, WORLD, shares[:1], 0.0, 1.0)
    folder = tmp_path / FOLDER / "step-000000000100.a1.g1"
    truncate(folder / "shared-1.safetensors", -1)
    with pytest.raises(StateError, match="not committed"):
        commit_checkpoint(url, "job", 1, 1, 100, WORLD, shares, 0.0, 1.0)
    assert [r.problem for r in list_checkpoints(url)] == [
        CheckpointProblem(RestoreRejection.DAMAGED, "it has no manifest, so it was never committed"),
        None,
    ]


def save_until_killed(shm: Path, url: str, step: int, moment: int) -> None:
    """Save, but die by SIGKILL at one moment. There is one before and one after each write and rename of a file."""
    counter = itertools.count(1)

    def count_moment(frame: object, event: str, function: Any) -> None:
        if event in ("c_call", "c_return") and function.__qualname__ in ("FileIO.write", "replace") and next(counter) == moment:
            os.kill(os.getpid(), signal.SIGKILL)

    threading.setprofile(count_moment)
    sys.setprofile(count_moment)
    save(shm, url, step)


@pytest.mark.exhaustive
def test_a_save_that_is_killed_at_any_moment_counts_whole_or_not_at_all(shm: Path, tmp_path: Path) -> None:
    steps_after_kills = set()
    for moment in itertools.count(1):
        memory, url = shm / str(moment), str(tmp_path / str(moment))
        memory.mkdir()
        previous = save(memory, url, 100)
        saver = multiprocessing.get_context("fork").Process(target=save_until_killed, args=(memory, url, 200, moment))
        saver.start()
        saver.join()
        newest = next(found for found in list_checkpoints(url) if found.problem is None)
        check_staged(memory, newest.url, newest.step)
        assert verify_checkpoint(previous) is None
        if saver.exitcode != -signal.SIGKILL:
            break
        steps_after_kills.add(newest.step)
    assert saver.exitcode == 0
    assert steps_after_kills == {100, 200}


def test_ranks_whose_shared_state_differs_are_never_committed(shm: Path, tmp_path: Path) -> None:
    folder, ranks = nodes(shm)[0]
    folder.mkdir()
    for local, rank in enumerate(ranks):
        state = shared(100) | {"lr": float(rank)}
        SnapshotWriter(folder, RankPosition(rank, WORLD, local, PER_NODE, 0), restored=0).write(100, state, {}, pin=True)
    with pytest.raises(StateError, match="ranks 0 and 1 differ"):
        write_share(folder, str(tmp_path), 100, 1, 0, 0, NODES, ranks)


def test_nodes_whose_shared_state_differs_are_never_committed(shm: Path, tmp_path: Path) -> None:
    for rank in range(2):
        SnapshotWriter(shm, RankPosition(rank, 2, 0, 1, 0), 0).write(1, {"lr": rank}, {}, pin=True)
    shares = [write_share(shm, str(tmp_path), 1, 1, 0, node, 2, [node]) for node in range(2)]
    with pytest.raises(StateError, match="nodes 0 and 1 differ in a part that must be equal"):
        commit_checkpoint(str(tmp_path), "job", 1, 0, 1, 2, shares, 0.0, 1.0)


def test_an_earlier_commit_is_found_with_its_recorded_details(shm: Path, tmp_path: Path) -> None:
    url = str(tmp_path / "job")
    assert catalog.find_committed_checkpoint(url, "job", 7, 1, 0) is None
    made = save(shm, url, 7)
    found = catalog.find_committed_checkpoint(url, "job", 7, 1, 0)
    assert found is not None
    assert (found.url, found.step, found.world_size, found.committed_at, found.write_seconds) == (made, 7, WORLD, 12.5, 2.5)
    assert found.bytes == sum(path.stat().st_size for path in Path(made).iterdir())
    assert found.files == len(list(Path(made).iterdir()))
    assert catalog.find_committed_checkpoint(url, "another", 7, 1, 0) is None
    (Path(made) / "manifest.json").write_text("{}")
    assert catalog.find_committed_checkpoint(url, "job", 7, 1, 0) is None


def test_a_committed_checkpoint_is_never_overwritten(shm: Path, tmp_path: Path) -> None:
    save(shm, str(tmp_path), 100)
    with pytest.raises(StateError, match="committed already"):
        save(shm, str(tmp_path), 100)


def test_sweep_removes_what_earlier_attempts_and_generations_left(shm: Path, tmp_path: Path) -> None:
    url = str(tmp_path)
    kept = save(shm, url, 100)
    torn = Path(save(shm, url, 200))
    (torn / "manifest.json").unlink()
    current = Path(save(shm, url, 300, attempt=2))
    (current / "manifest.json").unlink()
    assert remove_uncommitted(url, attempt=2, generation=0) == [str(torn)]
    assert sorted(r.step for r in list_checkpoints(url)) == [100, 300]
    assert remove_uncommitted(url, attempt=2, generation=1) == [str(current)]
    assert verify_checkpoint(kept) is None


def test_full_disk_leaves_the_previous_checkpoint_and_no_part(shm: Path, tmp_path: Path) -> None:
    url = str(tmp_path)
    first = save(shm, url, 100)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    before = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, hard))
    try:
        with pytest.raises(StateError, match=r"DISK_FULL: .*File too large, although"):
            write_share(shm / "node0", url, 100, 1, 1, 0, NODES, [0, 1])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        signal.signal(signal.SIGXFSZ, before)
    assert verify_checkpoint(first) is None
    assert not [p for p in tmp_path.rglob("*") if p.name.endswith(".part")]


def test_without_memory_staging_is_refused(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Free space in the folder is irrelevant if the machine has no memory to back it."""
    url = save(shm, str(tmp_path), 100)
    (tmp_path / "meminfo").write_text("MemTotal: 99 kB\nMemAvailable: 0 kB\n")
    monkeypatch.setattr(resource_limits, "MEMINFO", tmp_path / "meminfo")
    problem = stage_checkpoint(url, shm / "node0", "staged", [0, 1], WORLD)
    assert problem is not None
    assert problem.why is RestoreRejection.NO_ROOM
    assert "only 0 are free" in problem.text
    assert list_snapshots(shm / "node0", [0, 1], verify=True)[0].valid


def test_without_room_in_memory_a_checkpoint_is_staged_on_disk(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    url, node, disk = save(shm, str(tmp_path), 100), shm / "node0", tmp_path / "disk"
    disk.mkdir()
    (node / "disk").symlink_to(disk)
    monkeypatch.setattr(catalog, "free_bytes", lambda _: 0)
    assert stage_checkpoint(url, node, "staged-1", [0, 1], WORLD) is None
    assert (node / "staged-1" / "snap-1-0").resolve().is_relative_to(disk)
    catalog.clear_staged(node)
    assert (list(disk.iterdir()), list(node.glob("staged-*"))) == ([], [])
