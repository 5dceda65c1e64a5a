"""Checkpoints of real ranks and agents: commit, read-back and retention, and storage that fails, hangs or is taken over."""

import asyncio
import contextlib
import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.protocol.report import Source
from keepstep.snapshot.checkpoint_format import FOLDER, folder_name
from keepstep.snapshot.slots import SectionKind
from keepstep.state.tree import StateError
from tests.keepstep.local_runs import flip_in_slot
from tests.workers.local_agents import SCRIPT, LocalAgents, led, local_spec
from tests.workers.local_group import coordinated
from tests.workers.make import change_group
from workers.checkpoint.catalog import list_checkpoints, pin_checkpoint, verify_checkpoint
from workers.contract.agent_messages import RestoreOrder
from workers.contract.orders import WriteShare
from workers.coordinator import checkpoint_tasks
from workers.coordinator.checkpoint_listing import read_catalog
from workers.policy import checkpoint_schedule
from workers.policy.model.group_state import EndRequest
from workers.storage import folders as stored
from workers.storage.records import FolderOwner, claim_ownership, read_owner

pytestmark = pytest.mark.slow


def list_partial_files(storage: Path) -> list[str]:
    return [str(p) for p in storage.rglob("*.part")]


async def test_a_pinned_checkpoint_outlives_retention(tmp_path: Path) -> None:
    async with led(local_spec(tmp_path, every_steps=10, keep_last=2)) as group:
        await group.launch()
        await group.until(lambda: group.group.inventory.checkpoints)
        first = group.group.inventory.checkpoints[0]
        assert pin_checkpoint(first.url)
        await group.until(lambda: len(group.group.inventory.checkpoints) >= 6 and group.group.inventory.pruned)
        assert first.url in [c.url for c in list_checkpoints(str(tmp_path))]
        assert first.url not in group.group.inventory.pruned


async def test_retention_skips_a_checkpoint_that_it_cannot_remove_and_tries_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free = threading.Event()
    remove = os.rmdir

    def rmdir_unless_busy(path: Path, *rest: object, **options: object) -> None:
        """An open file on a network drive, for instance, keeps its folder."""
        if free.is_set() or Path(path).name != folder_name(10, 1, 0):
            remove(path, *rest, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(os, "rmdir", rmdir_unless_busy)
    async with led(local_spec(tmp_path, every_steps=10, keep_last=2)) as group:
        await group.launch()
        await group.until(lambda: len(group.group.inventory.pruned) >= 2)
        (message,) = group.event_messages("CheckpointFailed")
        assert folder_name(10, 1, 0) in message
        first = tmp_path / FOLDER / folder_name(10, 1, 0)
        assert first.exists()
        free.set()
        await group.until(lambda: not first.exists())


async def test_a_checkpoint_that_is_being_restored_outlives_retention(tmp_path: Path) -> None:
    """A write that was begun before a failure may end while ranks restore."""
    async with led(local_spec(tmp_path, every_steps=10, keep_last=2)) as group:
        await group.launch()
        await group.until(lambda: group.group.inventory.checkpoints)
        first = group.group.inventory.checkpoints[0]
        restoring = RestoreOrder(Source.STORAGE, first.step, first.url)
        group.group = change_group(group.group, restore=restoring, has_progressed=False)
        await group.until(lambda: len(group.group.inventory.checkpoints) >= 5 and group.group.inventory.pruned)
        assert first.url in [c.url for c in list_checkpoints(str(tmp_path))]
        group.group = group.group.with_generation(has_progressed=True)
        await group.until(lambda: first.url in group.group.inventory.pruned)


@pytest.fixture
def short_storage_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint_tasks, "STALL_S", 1.0)
    monkeypatch.setattr(checkpoint_tasks, "PROGRESS_CHECK_S", 0.05)
    monkeypatch.setattr(checkpoint_schedule, "RETRY_S", 0.02)
    monkeypatch.setattr(stored, "_create_exclusively", _into_a_pipe_where_there_is_one)


def _into_a_pipe_where_there_is_one(part: str, folder: int, create: Callable[[str, int], int] = stored._create_exclusively) -> int:
    name = part.split(".")[1]
    try:
        return os.open(f"{name}.pipe", os.O_WRONLY, dir_fd=folder)
    except FileNotFoundError:
        return create(part, folder)


def make_write_hang(storage: Path, step: int) -> int:
    """Redirect rank 0's file into a pipe without a reader. Return the descriptor of the read end."""
    folder = storage / FOLDER / folder_name(step, 1, 0)
    folder.mkdir(parents=True)
    pipe = folder / "rank-0.pipe"
    os.mkfifo(pipe)
    return os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)


async def release_hanging_writes(group: LocalAgents, *pipes: int) -> None:
    def read() -> bool:
        for pipe in pipes:
            with contextlib.suppress(BlockingIOError):
                os.read(pipe, 1 << 20)
        return all(write.done for write in group.agents[0].snapshots.shares.hanging_writes)

    await group.until(read)
    for pipe in pipes:
        os.close(pipe)


@pytest.mark.usefixtures("short_storage_timeouts")
async def test_a_write_that_hangs_does_not_hold_up_the_next_checkpoint(tmp_path: Path) -> None:
    pipe = make_write_hang(tmp_path, 20)
    async with led(local_spec(tmp_path, every_steps=20)) as group:
        await group.launch()
        await group.until(lambda: group.event_messages("CheckpointFailed", "accepted no data"))
        (message,) = group.event_messages("CheckpointFailed", "accepted no data")
        assert message.startswith(f"step 20: {tmp_path} accepted no data for ")
        assert len(group.agents[0].snapshots.shares.hanging_writes) == 1
        await group.until(lambda: len(group.group.inventory.checkpoints) >= 2)
        assert 20 not in [c.step for c in group.group.inventory.checkpoints]
        await release_hanging_writes(group, pipe)
        assert [c.step for c in list_checkpoints(str(tmp_path)) if c.step == 20 and c.problem is None] == []


@pytest.mark.exhaustive
@pytest.mark.usefixtures("short_storage_timeouts")
async def test_no_more_than_two_writes_are_left_hanging(tmp_path: Path) -> None:
    pipes = [make_write_hang(tmp_path, step) for step in range(200, 5000, 200)]  # a step is left out if the write before it still runs
    async with led(local_spec(tmp_path, every_steps=200)) as group:
        await group.launch()
        await group.until(lambda: group.event_messages("CheckpointFailed", "earlier writes"))
        assert len(group.event_messages("CheckpointFailed", "accepted no data")) == 2
        assert group.event_messages("CheckpointFailed", "earlier writes")[0].endswith(
            f"0: 2 earlier writes still wait for {tmp_path}; KeepStep retries when it responds"
        )
        await release_hanging_writes(group, *pipes)


def script_ending_at(step: int) -> str:
    return SCRIPT.replace("while True:", f"for _ in range({step}):")


async def wait_until_ranks_end(group: LocalAgents) -> None:
    """Its ranks have ended by themselves, and nothing was saved yet."""
    await group.until(lambda: group.steps() and not group.agents[0].ranks.living, checkpointing=False)
    await group.stop()


@pytest.mark.usefixtures("short_storage_timeouts")
async def test_the_final_save_of_a_cancelled_job_times_out_with_a_reason(tmp_path: Path) -> None:
    async with led(local_spec(tmp_path), script_ending_at(30)) as group:
        await group.launch()
        await wait_until_ranks_end(group)
        pipe = make_write_hang(tmp_path, 30)
        group.group = replace(group.group, end_request=EndRequest(time.time(), 0.0, save=True))
        problem = await group.save_final_checkpoint()
        assert problem is not None
        assert "accepted no data" in problem
        await release_hanging_writes(group, pipe)


async def test_a_bit_that_flips_in_the_last_snapshot_costs_one_step(tmp_path: Path) -> None:
    async with led(local_spec(tmp_path), script_ending_at(30)) as group:
        await group.launch()
        await wait_until_ranks_end(group)
        flip_in_slot(group.agents[0].context.shm, 0, 30, SectionKind.OWN, 200_000)
        assert await group.save_final_checkpoint() == "a snapshot of step 30 was damaged, so the newest checkpoint has step 29"
        assert group.event_messages("CheckpointFailed", "the snapshot of rank 0 at step 30 does not match its checksum")
        assert [(ref.step, verify_checkpoint(ref.url)) for ref in list_checkpoints(str(tmp_path))] == [(29, None)]


async def test_a_replaced_attempt_commits_nothing(tmp_path: Path) -> None:
    async with led(local_spec(tmp_path, every_steps=20)) as group:
        await group.launch()
        await group.until(lambda: group.group.inventory.checkpoints)
        claim_ownership(str(tmp_path), FolderOwner(group.spec.job_id, 2, 1))
        before = len(group.group.inventory.checkpoints)
        await group.until(lambda: group.event_messages("CheckpointFailed"))
        assert "attempt 1, generation 0 was replaced by attempt 2, generation 1" in group.event_messages("CheckpointFailed")[0]
        assert len([c for c in list_checkpoints(str(tmp_path)) if c.problem is None]) <= before


async def test_the_corruption_drill_damages_a_checkpoint_and_verification_finds_it(tmp_path: Path) -> None:
    async with led(local_spec(tmp_path, every_steps=20)) as group:
        await group.launch()
        with pytest.raises(ValueError, match="no intact checkpoint to damage"):
            await group.tasks.corrupt_newest(())
        await group.until(lambda: len(group.group.inventory.checkpoints) >= 3 and not group.tasks.running)
        assert "was changed" in await group.tasks.corrupt_newest(group.group.inventory.damaged_urls)
        await group.until(lambda: group.group.inventory.damaged_urls)
        (found,) = group.event_messages("StateUnusable")
        assert "does not match its checksum" in found
        assert "is damaged, caused by a drill: " in found
        for _ in range(2):
            await group.tasks.corrupt_newest(group.group.inventory.damaged_urls)
        await group.until(lambda: len(group.group.inventory.damaged_urls) == 3)
        assert None not in [verify_checkpoint(url) for url in group.group.inventory.damaged_urls]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 2 MB."""
    place = tmp_path / "small"
    place.mkdir()
    if subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=2m,nr_inodes=60", "tmpfs", str(place)], capture_output=True, check=False
    ).returncode:
        pytest.skip("a file system can be mounted by root only")
    yield place
    subprocess.run(["umount", "-l", str(place)], check=False)


def fill_up(place: Path) -> str:
    with contextlib.suppress(OSError):
        (place / "filler").write_bytes(b"x" * (2 << 20))
    return "DISK_FULL: "


def use_up_inodes(place: Path) -> str:
    with contextlib.suppress(OSError):
        for number in range(100):
            (place / f"filler-{number}").touch()
    return "has room for 0 more files"


def make_read_only(place: Path) -> str:
    folder = str(place / FOLDER)
    subprocess.run(["mount", "--bind", folder, folder], check=True)
    subprocess.run(["mount", "-o", "remount,bind,ro", folder], check=True)
    return "Read-only file system. Check its permissions"


async def test_a_full_disk_is_known_from_the_first_failed_checkpoint_to_the_next_good_one(
    small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint_schedule, "RETRY_S", 0.05)
    async with led(local_spec(small_disk, every_steps=10, keep_last=2)) as group:
        await group.launch()
        fill_up(small_disk)
        await group.until(lambda: group.group.checkpointing.failures)
        assert group.group.checkpointing.save_lacks_space
        (small_disk / "filler").unlink()
        await group.until(lambda: not group.group.checkpointing.save_lacks_space)


@pytest.mark.parametrize("spoil", [fill_up, use_up_inodes, make_read_only])
def test_a_disk_that_takes_no_more_costs_the_checkpoint_and_nothing_else(small_disk: Path, spoil: Callable[[Path], str]) -> None:
    async def run() -> None:
        async with led(local_spec(small_disk, every_steps=10, keep_last=2)) as group:
            await group.launch()
            await group.until(lambda: len(group.group.inventory.checkpoints) >= 2)
            expected = spoil(small_disk)
            await group.until(lambda: group.event_messages("CheckpointFailed"))
            assert expected in group.event_messages("CheckpointFailed")[-1]
            before = group.steps()
            await group.until(lambda: group.steps() > before + 5)
            valid = [c for c in list_checkpoints(str(small_disk)) if c.problem is None]
            assert valid
            assert verify_checkpoint(valid[0].url) is None
            assert not list_partial_files(small_disk)

    try:
        asyncio.run(run())
    finally:
        subprocess.run(["umount", "-l", str(small_disk / FOLDER)], check=False, capture_output=True)


def test_generation_numbers_continue_from_storage(tmp_path: Path) -> None:
    """Coordinator, agents and shared memory are all lost at once. The next checkpoint must still sort as the newest."""
    given = local_spec(tmp_path)
    (tmp_path / "logs" / "a1" / "g7").mkdir(parents=True)
    (tmp_path / "logs" / "a2" / "g9").mkdir(parents=True)
    assert read_catalog(given, -1) == ((), 7)
    (tmp_path / FOLDER / folder_name(30, 1, 8)).mkdir(parents=True)
    assert read_catalog(given, -1) == ((), 8)
    assert read_owner(str(tmp_path)) == FolderOwner(given.job_id, 1, 8)


@pytest.mark.usefixtures("short_storage_timeouts")
async def test_a_share_that_another_coordinator_asked_for_is_waited_for_and_written_once(tmp_path: Path) -> None:
    async with led(local_spec(tmp_path), script_ending_at(30)) as group:
        await group.launch()
        await wait_until_ranks_end(group)
        shares, pipe = group.agents[0].snapshots.shares, make_write_hang(tmp_path, 30)
        first, second = (asyncio.create_task(shares.write(WriteShare(30, 0))) for _ in range(2))
        await group.until(lambda: shares.progress is not None, checkpointing=False)
        assert not any((await asyncio.wait({first, second}, timeout=0.1))[0])
        shares.abandon(30)
        for write in (first, second):
            with pytest.raises(StateError, match="the write was abandoned"):
                await write
        assert len(shares.hanging_writes) == 1
        await release_hanging_writes(group, pipe)


PRINTS = """
import time
while True:
    print("x" * 1000, flush=True)
    time.sleep(0.05)
"""


@pytest.mark.exhaustive
async def test_a_job_that_only_prints_reports_a_full_storage_until_it_has_room(small_disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with coordinated(local_spec(small_disk / "job"), monkeypatch, PRINTS) as group:
        await group.until(lambda: any(small_disk.rglob("rank-0.log")), within=100)
        fill_up(small_disk)
        await group.until(lambda: group.coordinator.group.checkpointing.node_lacks_space)
        assert (await group.coordinator.report()).is_storage_full
        (small_disk / "filler").unlink()
        await group.until(lambda: not group.coordinator.group.checkpointing.node_lacks_space)
        assert not (await group.coordinator.report()).is_storage_full
