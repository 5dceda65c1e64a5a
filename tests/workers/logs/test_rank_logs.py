"""Logs of ranks: every byte in its order, the tail for verdicts, two parts at most, and a disk that cannot take them."""

import contextlib
import os
import re
import resource
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from keepstep.common.secrets import SecretMask
from tests.workers.local_agents import led, local_spec
from workers.logs import capture as logs
from workers.logs import parts as log_parts
from workers.logs.capture import TAIL_BYTES, TAIL_LINES, LogPump, log_name
from workers.logs.parts import REMOVED_NOTE, read_times, remove_old_logs

Problems = list[tuple[int, str]]


@pytest.fixture
def problems() -> Problems:
    return []


@pytest.fixture
def pump(problems: Problems) -> Iterator[LogPump]:
    made = LogPump(lambda rank, text: problems.append((rank, text)), SecretMask(()))
    yield made
    for rank in range(4):
        made.close(rank)


def write(fd: int, data: bytes) -> None:
    while data:
        data = data[os.write(fd, data) :]


def test_bytes_are_stored_as_they_came_and_in_their_order(pump: LogPump, tmp_path: Path) -> None:
    """More data than the pipe holds, including binary bytes."""
    path = tmp_path / "logs" / "deep" / "rank-0.log"
    data = b"".join(b"%d \x00\xff\xfe\r\x1b[0m\n" % i for i in range(200_000)) + "ü no newline".encode()
    fd = pump.open(0, path)
    write(fd, data)
    os.close(fd)
    pump.close(0)
    assert pump.settle(20)
    assert path.read_bytes() == data


def times_of(part: Path, *offsets: int) -> list[int]:
    with open(f"{part}.times", "rb") as file:
        return read_times(file, offsets)


def test_output_has_the_time_at_which_it_was_read_not_stored(pump: LogPump, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stuck, path = HangingStorage(monkeypatch), tmp_path / "rank-0.log"
    fd, clock = pump.open(0, path), [time.time_ns()]
    for data in (b"one\n", b"two\n"):
        write(fd, data)
        pump.drain(0)
        clock.append(time.time_ns())
    os.close(fd)
    stuck.go.set()
    assert pump.settle(20)
    one, two = times_of(path, 3, 4)
    assert clock[0] <= one <= clock[1] <= two <= clock[2]


def test_times_move_with_their_part_and_continue_with_their_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_parts, "PART_BYTES", 100)
    path = tmp_path / "rank-0.log"
    for writes in ([(b"a" * 70, 1), (b"b" * 70, 2), (b"c" * 70, 3)], [(b"d", 4)]):
        with contextlib.closing(log_parts.LogParts(path)) as log:
            for data, at in writes:
                log.write(data, 0, at)
    assert times_of(tmp_path / "rank-0.log.1", 0, 69, 70) == [2, 2, 0]
    assert times_of(path, 0, *(path.read_bytes().rindex(letter) for letter in b"cd")) == [0, 3, 4]
    assert (tmp_path / "rank-0.log.1.times").read_bytes() == bytes([0] * 8 + [70] + [0] * 7 + [2] + [0] * 7), "released logs look like this"


def test_output_is_stored_even_if_its_times_are_not(tmp_path: Path) -> None:
    (tmp_path / "rank-0.log.times").mkdir()
    with contextlib.closing(log_parts.LogParts(tmp_path / "rank-0.log")) as log:
        log.write(b"kept", 0, 1)
    assert (tmp_path / "rank-0.log").read_bytes() == b"kept"


def test_the_tail_is_the_last_lines_as_text(pump: LogPump, tmp_path: Path) -> None:
    fd = pump.open(0, tmp_path / "rank-0.log")
    write(fd, b"".join(b"line %d\n" % i for i in range(5_000)) + b"\xff\nlast words")
    os.close(fd)
    lines = pump.drain(0).splitlines()
    assert (len(lines), lines[-1], lines[-2], lines[0]) == (TAIL_LINES, "last words", "\ufffd", f"line {5_000 - TAIL_LINES + 2}")


def test_the_tail_is_bounded_by_bytes(pump: LogPump, tmp_path: Path) -> None:
    fd = pump.open(0, tmp_path / "rank-0.log")
    write(fd, b"x" * 100_000)
    os.close(fd)
    assert pump.drain(0) == "x" * TAIL_BYTES


def test_a_new_generation_ends_the_stream_that_a_stray_process_holds(pump: LogPump, tmp_path: Path) -> None:
    old = pump.open(0, tmp_path / "g0.log")
    write(old, b"before")
    new = pump.open(0, tmp_path / "g1.log")
    with pytest.raises(BrokenPipeError):
        os.write(old, b"after")
    write(new, b"fresh")
    os.close(old)
    os.close(new)
    pump.close(0)
    assert pump.settle(20)
    assert [(tmp_path / f"g{i}.log").read_bytes() for i in (0, 1)] == [b"before", b"fresh"]


def parts(path: Path) -> tuple[bytes, bytes | None]:
    older = path.with_name(path.name + ".1")
    return path.read_bytes(), older.read_bytes() if older.exists() else None


def test_the_newest_part_starts_with_a_note_about_dropped_output(
    pump: LogPump, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, problems: Problems
) -> None:
    monkeypatch.setattr(log_parts, "PART_BYTES", 100)
    path = tmp_path / "rank-0.log"
    fd = pump.open(0, path)
    for letter in (b"a", b"b", b"c"):
        write(fd, letter * 80)
        pump.drain(0)
        assert pump.settle(20)
    os.close(fd)
    assert parts(path) == (b"[keepstep: 80 bytes dropped so far]\n" + b"c" * 80, b"b" * 80)
    assert problems == []


def test_a_long_log_keeps_its_first_whole_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_parts, "PART_BYTES", 100)
    monkeypatch.setattr(log_parts, "HEAD_BYTES", len(b"line 0\nline 1\nli"))
    log = log_parts.LogParts(tmp_path / "rank-0.log")

    for number in range(50):
        log.write(b"line %d\n" % number, 0, at=1)
    log.close()

    assert (tmp_path / "rank-0.log.2").read_bytes() == b"line 0\nline 1\n" + log_parts.DROPPED


FULL = (log_parts.PART_BYTES, log_parts.PART_BYTES)


@pytest.mark.parametrize(
    ("before", "gone"),
    [
        pytest.param([FULL] * 3, 0, id="three full logs leave room for one more"),
        pytest.param([FULL] * 6, 3, id="three of six full logs are removed"),
        pytest.param([(10, 0), (500, 0), *[FULL] * 3, (500, 0)], 3, id="the oldest go, but for one that is smaller than the mark"),
        pytest.param([(500, 0)] * 50, 0, id="many small ones"),
    ],
)
def test_the_oldest_logs_of_a_rank_are_removed_if_all_together_are_too_large(
    tmp_path: Path, before: list[tuple[int, int]], gone: int
) -> None:
    """Sizes of (newest, older) part by generation, the oldest first, over two attempts."""
    made = [tmp_path / log_name(1 + n // 2, n, 3) for n in range(len(before))]
    for path, sizes in zip(made, before, strict=True):
        path.parent.mkdir(parents=True)
        for part, size in zip((path, path.with_name("rank-3.log.1"), path.with_name("rank-4.log")), (*sizes, 7), strict=True):
            part.touch()
            os.truncate(part, size)
    for _ in range(2):  # again nothing more goes
        remove_old_logs(tmp_path, [3, 4], len(before))
        left = [(size_of(path), size_of(path.with_name("rank-3.log.1"))) for path in made]
        expected = [(len(REMOVED_NOTE), 0) if n < gone and max(sizes) > len(REMOVED_NOTE) else sizes for n, sizes in enumerate(before)]
        assert left == expected
    assert {size_of(path.with_name("rank-4.log")) for path in made} == {7}


def test_times_count_toward_the_size_and_go_with_their_log(tmp_path: Path) -> None:
    log = tmp_path / log_name(1, 0, 0)
    log.parent.mkdir(parents=True)
    for end in ("", ".1", ".times", ".1.times"):
        Path(f"{log}{end}").touch()
        os.truncate(f"{log}{end}", 2 * log_parts.PART_BYTES)
    remove_old_logs(tmp_path, [0], 1)
    assert [file.read_bytes() for file in log.parent.iterdir()] == [REMOVED_NOTE]


@pytest.mark.slow
async def test_a_launch_makes_room_for_its_logs(tmp_path: Path) -> None:
    logs = [tmp_path / log_name(1, n, 0) for n in range(8)]
    for path in logs:
        path.parent.mkdir(parents=True)
        path.touch()
        os.truncate(path, log_parts.PART_BYTES)
    async with led(local_spec(tmp_path), "print('new')") as group:
        group.generation = 7
        await group.launch()
        await group.until(
            lambda: size_of(logs[1]) == len(REMOVED_NOTE) and size_of(tmp_path / log_name(1, 8, 0)) == len("new\n"), checkpointing=False
        )
    assert [size_of(path) for path in logs] == [len(REMOVED_NOTE)] * 2 + [log_parts.PART_BYTES] * 6
    assert (tmp_path / log_name(1, 8, 0)).read_text() == "new\n"


def size_of(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def test_a_full_disk_is_reported_once_and_training_continues(
    pump: LogPump, problems: Problems, tmp_path: Path, limit_file_size: Callable[[int], None]
) -> None:
    path = tmp_path / "rank-0.log"
    path.touch()
    os.truncate(path, 1 << 30)
    limit_file_size(1 << 30)
    fd = pump.open(0, path)
    for _ in range(20):
        write(fd, b"x" * 50_000)
        pump.drain(0)
    write(fd, b"\nlast words")
    os.close(fd)
    assert pump.drain(0).endswith("last words")
    assert pump.settle(20)
    assert problems == [(0, f"cannot write the log of rank 0 to {path}: File too large; training continues without it")]


@pytest.fixture
def limit_file_size() -> Iterator[Callable[[int], None]]:
    """Sets how large the files of this process may be."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    yield lambda size: resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    resource.setrlimit(resource.RLIMIT_FSIZE, before)


class HangingStorage:
    """Storage that takes nothing until ``go``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.go = threading.Event()
        write = log_parts.LogParts.write
        monkeypatch.setattr(log_parts.LogParts, "write", lambda *piece: (self.go.wait(), write(*piece))[1])


@pytest.mark.slow
def test_storage_that_hangs_stops_neither_rank_nor_agent_and_the_gap_is_marked(
    pump: LogPump, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "QUEUE_BYTES", 1000)
    monkeypatch.setattr(logs, "STALL_S", 0.1)
    stuck = HangingStorage(monkeypatch)
    path = tmp_path / "rank-0.log"
    fd = pump.open(0, path)
    lines = [b"%06d\n" % i for i in range(1_000_000)]
    write(fd, b"".join(lines))  # far more than the pipe holds, so this returns only if the pump reads
    os.close(fd)
    assert pump.drain(0).endswith("999999")
    assert not pump.settle(0.1)
    stuck.go.set()
    pump.close(0)
    assert pump.settle(20)
    stored = path.read_bytes()
    kept, left_out = re.sub(GAP_NOTE, b"", stored), sum(int(n) for n in re.findall(GAP_NOTE, stored))
    assert len(kept) + left_out == sum(map(len, lines))
    assert left_out > 0
    assert kept.startswith(lines[0])


GAP_NOTE = rb"\n\[keepstep: storage accepted no data, (\d+) bytes are missing here\]\n"


def test_a_rank_waits_for_storage_that_is_only_slow(pump: LogPump, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "QUEUE_BYTES", 1000)
    stuck = HangingStorage(monkeypatch)
    path = tmp_path / "rank-0.log"
    fd = pump.open(0, path)
    os.set_blocking(fd, False)
    sent = 0
    with contextlib.suppress(BlockingIOError):
        while True:
            sent += os.write(fd, b"x" * 4096)
    os.set_blocking(fd, True)
    stuck.go.set()
    write(fd, b"y" * logs.PIPE_BYTES)
    os.close(fd)
    pump.close(0)
    assert pump.settle(20)
    assert path.read_bytes() == b"x" * sent + b"y" * logs.PIPE_BYTES


def test_a_part_that_cannot_be_made_costs_no_other_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_parts, "PART_BYTES", 100)
    parts = log_parts.LogParts(tmp_path / "rank-0.log")
    parts.write(b"a" * 80, 0, 1)
    (tmp_path / "rank-0.log.new").mkdir()
    with pytest.raises(OSError, match="not a plain file"):
        parts.write(b"b" * 80, 0, 1)
    (tmp_path / "rank-0.log.new").rmdir()
    parts.write(b"c" * 80, 0, 1)
    mark = b"\n[keepstep: storage accepted no data, 80 bytes are missing here]\n"
    assert [(tmp_path / name).read_bytes() for name in ("rank-0.log.1", "rank-0.log")] == [b"a" * 80, mark + b"c" * 80]
    parts.close()
    other = os.open(tmp_path / "other", os.O_WRONLY | os.O_CREAT)
    parts.close()
    os.write(other, b"still open")
    os.close(other)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """12 MiB."""
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs", str(tmp_path)], capture_output=True, check=False).returncode:
        pytest.skip("only root can make a small disk")
    yield tmp_path
    subprocess.run(["umount", str(tmp_path)], check=True)


def numbered_line(number: int) -> bytes:
    return b"%09d\n" % number


def store(parts: log_parts.LogParts, numbers: range) -> None:
    for at in range(0, len(numbers), 50_000):
        parts.write(b"".join(map(numbered_line, numbers[at : at + 50_000])), 0, 1)


@pytest.mark.slow
def test_on_a_small_disk_the_oldest_output_makes_room_for_the_newest(small_disk: Path) -> None:
    path = small_disk / "rank-0.log"
    parts = log_parts.LogParts(path)
    store(parts, range(4_000_000))
    parts.close()
    kept = path.with_name("rank-0.log.1").read_bytes() + path.read_bytes()
    assert kept.endswith(numbered_line(3_999_999))
    assert len(kept) > 2_000_000
    dropped = [int(n) for n in re.findall(rb"^\[keepstep: (\d+) bytes dropped so far\]$", kept, re.M)]
    assert 0 < max(dropped) < 40_000_000


def test_what_fills_the_disk_costs_the_older_output_and_not_the_newest(small_disk: Path) -> None:
    path = small_disk / "rank-0.log"
    parts = log_parts.LogParts(path)
    store(parts, range(900_000))
    with (small_disk / "checkpoint").open("wb", buffering=0) as other:
        while other.write(bytes(1 << 20)) == 1 << 20:  # a short write means that the disk is full
            pass
    store(parts, range(900_000, 950_000))
    parts.close()
    assert path.read_bytes().endswith(numbered_line(949_999))


def test_a_progress_bar_covers_nothing_that_a_verdict_needs(pump: LogPump, tmp_path: Path) -> None:
    fd = pump.open(0, tmp_path / "rank-0.log")
    write(fd, b"warning: the learning rate is high\n")
    for step in range(0, 20_000, 500):
        write(fd, b"".join(b"\r%5d/20000 [####]" % n for n in range(step, step + 500)))
        pump.drain(0)
    write(fd, b"\nKilled")
    assert pump.drain(0) == "warning: the learning rate is high\n19999/20000 [####]\nKilled"
    os.close(fd)
