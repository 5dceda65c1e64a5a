"""Logs as ranks write them: raw bytes, endless lines, rotation, generations; whole, tailed and followed."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from api.http import threads
from api.rest import log_stream
from api.rest.log_stream import SKIPPED_NOTE
from orchestrator.storage.logs import LONGEST_LINE
from tests.api.conftest import Running
from tests.api.job_logs import Logs

EMOJI = "🚀"


def test_whole_log_of_all_ranks_and_generations_in_order(server: Running) -> None:
    logs = Logs(server, ranks=2)
    logs.write(b"old attempt\n", attempt=0)
    logs.write(b"g0 r0\n")
    logs.write(b"g0 r1 unfinished", rank=1)
    logs.write(b"g10\n", generation=10)
    logs.write(b"g2\n", generation=2)
    assert logs.read() == "[rank 0] old attempt\n[rank 0] g0 r0\n[rank 1] g0 r1 unfinished\n[rank 0] g2\n[rank 0] g10\n"
    assert logs.read(rank=1) == "g0 r1 unfinished"
    assert logs.read(generation=2) == "[rank 0] g2\n"


@pytest.mark.slow
def test_binary_bytes_are_shown_and_nothing_behind_them_is_lost(server: Running) -> None:
    logs = Logs(server)
    noise = os.urandom(1_000_000)
    logs.write(noise + b"\nafter\n" + "UTF-16 text\n".encode("utf-16") + b"\nlast\n")
    text = logs.read(rank=0)
    assert text.endswith("\nlast\n")
    assert "\nafter\n" in text
    assert logs.folder.joinpath("a1/g0/rank-0.log").read_bytes().startswith(noise)


def test_splitting_a_long_line_never_cuts_a_character(server: Running) -> None:
    for shift in range(4):
        logs = Logs(server)
        line = "x" * shift + EMOJI * (LONGEST_LINE // 2)
        logs.write(line.encode() + b"\nend\n")
        assert logs.read(rank=0) == line + "\nend\n"


@pytest.mark.parametrize(
    ("data", "lines", "expected"),
    [
        (b"a\nb\nc\n", 2, "b\nc\n"),
        (b"a\nb\nc", 2, "b\nc"),
        (b"a\nb\n", 5, "a\nb\n"),
        (b"", 3, ""),
        (b"a\n\n\n", 2, "\n\n"),
        (b"a\nb\n", 0, ""),
        (b"z" * 200_000 + b"\nlast\n", 1, "last\n"),
        (b"first\n" + b"z" * 200_000, 1, "z" * 200_000),
    ],
)
def test_a_tail_has_the_last_lines(server: Running, data: bytes, lines: int, expected: str) -> None:
    logs = Logs(server)
    logs.write(data)
    assert logs.read(rank=0, tail=lines) == expected


def test_tail_is_bounded_in_bytes(server: Running) -> None:
    logs = Logs(server)
    logs.write(b"w" * 6_000_000)
    assert len(logs.read(rank=0, tail=10)) == 4 * 1024**2


def test_a_tail_goes_back_through_generations(server: Running) -> None:
    logs = Logs(server, ranks=2)
    logs.write(b"old 1\nold 2\n", attempt=0)
    logs.write(b"a1\na2\na3", generation=1)
    logs.write(b"b1\nb2\nb3\n", generation=1, rank=1)
    logs.write(b"a4\n", generation=2)
    logs.write(b"b4\nb5\nb6\n", generation=2, rank=1)
    logs.write(b"", generation=3)
    assert logs.read(rank=0, tail=1) == "a4\n"
    assert logs.read(rank=0, tail=3) == "a2\na3\na4\n"
    assert logs.read(rank=0, tail=5) == "old 2\na1\na2\na3\na4\n"
    assert logs.read(rank=0, tail=3, generation=2) == "a4\n"
    own = ["[rank 0] a3\n", "[rank 0] a4\n", "[rank 1] b5\n", "[rank 1] b6\n"]
    assert logs.read(tail=2) == "".join(own)
    logs.end()
    followed = [event.data["text"] for event in logs.follow(tail=2) if event.kind == "log"]
    assert followed == ["a3", "a4\n", "b5\n", "b6\n"]


@pytest.mark.slow
def test_a_progress_bar_is_one_short_line(server: Running) -> None:
    logs = Logs(server)
    logs.write(b"before\n")
    for epoch in range(3):  # each far longer than a read, and than a tail may be
        logs.write(b"".join(b"\repoch %d %6d/60000 [%-60s]" % (epoch, n, b"#" * (n // 1000)) for n in range(60_000)) + b"\n")
    logs.write(b"spinner |" + b"\b/\b|" * 20_000 + b"\bdone\nafter\n1%\r2%\r3%\r")
    bars = [f"epoch {epoch}  59999/60000 [{'#' * 59} ]\n" for epoch in range(3)]
    assert logs.read(rank=0, tail=2) == "after\n3%"
    assert logs.read(rank=0, tail=4) == f"{bars[2]}spinner done\nafter\n3%"
    assert logs.read(rank=0) == "".join(["before\n", *bars, "spinner done\nafter\n3%"])
    assert b"30000/60000" in logs.folder.joinpath("a1/g0/rank-0.log").read_bytes(), "stored as it was written"


def test_a_log_and_its_tail_are_read_across_rotated_files(server: Running) -> None:
    logs = Logs(server)
    path = logs.write(b"1\n2\nhalf ")
    path.rename(path.with_suffix(".log.2"))
    path = logs.write(f"of 3\n{EMOJI}".encode()[:7])
    path.rename(path.with_suffix(".log.1"))
    logs.write(EMOJI.encode()[2:] + b"\n5\n")
    assert logs.read(rank=0) == f"1\n2\nhalf of 3\n{EMOJI}\n5\n"
    assert logs.read(rank=0, tail=1) == "5\n"


@pytest.mark.slow
def test_a_follower_gets_every_line_over_a_rotation_and_a_restart(server: Running) -> None:
    logs = Logs(server)
    path = logs.write(b"one\ntw")
    lines = (event.data["text"] for event in logs.follow() if event.kind == "log")
    assert next(lines) == "one\n"
    logs.write(b"o\n")
    path.rename(path.with_suffix(".log.1"))
    logs.write(b"three\n")
    assert [next(lines), next(lines)] == ["two\n", "three\n"]
    logs.write(b"cut off when it died")
    logs.write(b"again\n", generation=1)
    logs.end()
    assert list(lines) == ["cut off when it died", "again\n"]


def test_output_lost_to_rotation_is_marked(server: Running) -> None:
    """The follower resumes from a position in a log file that no longer exists."""
    logs = Logs(server)
    logs.write(b"still here\n")
    logs.end()
    events = list(logs.follow("a1.g0.e0:0=999999999.5"))
    assert [event.data["text"] for event in events if event.kind == "log"] == [SKIPPED_NOTE, "still here\n"]


class HangingStorage(MemoryFileSystem):
    """Storage that hangs until the test releases it."""

    asked, free = threading.Event(), threading.Event()
    held: ClassVar[list[str]] = []

    def ls(self, path: str, detail: bool = True, **options: Any) -> Any:
        self.held.append(path)
        self.asked.set()
        self.free.wait()
        return super().ls(path, detail, **options)


@pytest.mark.slow
def test_hanging_storage_blocks_only_its_own_logs(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "ANSWER_S", 1.0)
    fsspec.register_implementation("hanging", HangingStorage, clobber=True)
    path = f"/api/v1/jobs/{server.submit(checkpoint={'storage': 'hanging://x'})['id']}"
    elsewhere = Logs(server)
    elsewhere.write(b"1\n")
    try:
        with ThreadPoolExecutor(12) as pool:
            asked = [pool.submit(server.http.get, f"{path}/logs") for _ in range(12)]
            assert HangingStorage.asked.wait(20)
            for other in (f"{path}/events", path, "/metrics"):
                assert server.http.get(other, timeout=10).status_code == 200
            answers = [each.result() for each in asked]
            assert elsewhere.read(rank=0) == "1\n"
            assert server.http.get(f"{path}/logs").status_code == 503
            assert len(HangingStorage.held) <= threads.LANE_THREADS
    finally:
        HangingStorage.free.set()
    assert {(answer.status_code, answer.json()["detail"]) for answer in answers} == {(503, "storage: no answer within 1 s; try again")}


def test_an_idle_stream_sends_keepalives(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_stream, "ALIVE_S", 0.0)
    logs = Logs(server)
    path, headers = f"/api/v1/jobs/{logs.id}/logs", {"Accept": "text/event-stream"}
    with server.http.stream("GET", path, params={"follow": "true"}, headers=headers) as answer:
        assert any(line == ": waiting" for line in answer.iter_lines())


def test_an_unknown_rank_or_generation_is_not_found(server: Running) -> None:
    logs = Logs(server)
    path = f"/api/v1/jobs/{logs.id}/logs"
    assert server.http.get(path, params={"rank": 1}).json()["code"] == "rank_not_found"
    assert server.http.get(path, params={"generation": 10}).json()["code"] == "generation_not_found"


def test_the_preparation_log_has_no_output_of_ranks(server: Running) -> None:
    logs = Logs(server)
    logs.write(b"of a rank\n")
    (folder := logs.folder.with_name("preparation")).mkdir()
    (folder / "1.log").write_text("of uv\n")
    assert logs.read(preparation=True) == "of uv\n"
