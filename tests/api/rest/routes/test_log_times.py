"""Logs show the times of their lines, and mix ranks in time order."""

import os
import random
from pathlib import Path

import pytest

from api.rest import log_stream
from tests.api.conftest import Running
from tests.api.job_logs import Logs
from workers.logs.parts import RECORD


def timestamp(number: int) -> str:
    return f"1970-01-01T00:00:{number:02d}.000Z"


def rotate(path: Path) -> None:
    for end in ("", ".times"):
        os.rename(f"{path}{end}", f"{path}.1{end}")


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ROUND_BYTES", "SMALLEST_BLOCK", "SEND_BYTES"):
        monkeypatch.setattr(log_stream, name, 32)


def test_a_line_has_the_time_of_its_end(server: Running) -> None:
    logs = Logs(server, ranks=2)
    logs.write(b"one\n\r 1%", at=1)
    logs.write(b"two\nth", rank=1, at=2)
    logs.write(b"\r50%", at=3)
    logs.write(b"ree\n", rank=1, at=4)
    logs.write(b"\r99%\nunfinished", at=5)
    lines = [(1, 0, "one"), (2, 1, "two"), (4, 1, "three"), (5, 0, "99%"), (5, 0, "unfinished")]
    assert logs.read(timestamps=True) == "".join(f"{timestamp(at)} [rank {rank}] {text}\n" for at, rank, text in lines)
    assert logs.read() == "".join(f"[rank {rank}] {text}\n" for _, rank, text in lines)
    assert logs.read(rank=1, timestamps=True) == f"{timestamp(2)} two\n{timestamp(4)} three\n"
    assert logs.read(rank=0) == "one\n99%\nunfinished"


def test_generations_and_ranks_keep_their_order_if_a_clock_jumps_back(server: Running) -> None:
    logs = Logs(server, ranks=2)
    logs.write(b"cut by the tail\n", at=6)
    logs.write(b"a\n", rank=1, at=7)
    logs.write(b"b\n", at=8)
    logs.write(b"c\n", at=2)
    logs.write(b"d\n", rank=1, generation=1, at=1)
    assert logs.read(tail=2) == "[rank 1] a\n[rank 0] b\n[rank 0] c\n[rank 1] d\n"


def test_damaged_times_cost_no_output(server: Running) -> None:
    logs, text = Logs(server), "".join(f"{number}\n" for number in range(500))
    path = logs.write(text.encode())
    for damage in (b"", b"short", b"\xff" * 100, random.Random(0).randbytes(10_001), RECORD.pack(0, 2**63 - 1, -(2**63))):
        Path(f"{path}.times").write_bytes(damage)
        assert logs.read(rank=0) == text
        assert logs.read(rank=0, timestamps=True).split()[1::2] == text.split()


@pytest.mark.slow
@pytest.mark.usefixtures("small_blocks")
def test_time_order_holds_over_blocks_parts_and_broken_connections(server: Running) -> None:
    logs, chance, written = Logs(server, ranks=3), random.Random(0), []
    for number in range(1, 60):
        rank, text = chance.choice([0, 0, 0, 1, 2]), f"{number} {'é' * chance.randrange(50)}\n"
        path = logs.write(text.encode()[:4], rank, at=number - 0.5)
        if number == 30:
            rotate(path)
        logs.write(text.encode()[4:], rank, at=number)
        written.append({"attempt": 1, "generation": 0, "rank": rank, "at": timestamp(number), "text": text})
    logs.end()
    events = [event for event in logs.follow() if event.kind == "log"]
    assert [event.data for event in events] == written
    for at in (0, 13, 28, 29, 57):
        assert [event.data for event in logs.follow(events[at].id) if event.kind == "log"] == written[at + 1 :]
