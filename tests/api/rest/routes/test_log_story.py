"""A log says why its job waits, fails, recovers and ends, and shows the error of the rank that failed first."""

import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from api.rest import log_stream
from keepstep.client.transport import StreamEvent
from keepstep.protocol.reasons import EventReason, Reason
from tests.api.conftest import Running
from tests.api.job_logs import CANCELLED_LINE, Logs

ROOT_CAUSE = "Traceback (most recent call last):\nKeyError: 'label'\n"
LOST_PEER_ERROR = "[rank0]: Traceback (most recent call last):\n[rank0]: RuntimeError: Connection closed by peer\n"
RECORDED = Path(__file__).parents[3] / "accelerators" / "recorded"


def texts(events: Iterable[StreamEvent]) -> Iterator[str]:
    return (event.data["text"] for event in events if event.kind in ("log", "note"))


def folded_error_note(who: str, rank: int = 0) -> str:
    remedy = f"add `rank={rank}` to the URL, or `--rank {rank}` to `keepstep logs`"
    return f"{who} stopped with an error after this failure, as is usual. To see it, {remedy}."


@pytest.fixture
def recovered_logs(server: Running) -> Logs:
    """A job that waited, lost ranks 0 and 2 to a bug in rank 1, recovered, and was cancelled."""
    logs = Logs(server, ranks=3)
    logs.add_event(Reason.WAITING_FOR_ROOM, "waits", at=1)
    logs.write(b"step 1\n", at=2)
    logs.write(ROOT_CAUSE.encode(), rank=1, at=3)
    logs.write(LOST_PEER_ERROR.encode(), rank=0, at=4)
    logs.write(LOST_PEER_ERROR.encode(), rank=2, at=4)
    logs.add_event(EventReason.NOTICE, "not for the log", at=4, generation=0)
    logs.add_event(EventReason.FAILURE, "failed", at=5, generation=0, rank=1)
    logs.write(b"step 1 again\n", generation=1, at=6)
    logs.add_event(EventReason.RECOVERED, "recovered", at=7, generation=1)
    logs.write(b"step 2\n", generation=1, at=8)
    logs.end()
    return logs


@pytest.mark.parametrize("follow", [False, True])
def test_the_merged_log_has_the_jobs_events_and_only_the_first_error(recovered_logs: Logs, follow: bool) -> None:
    assert recovered_logs.read(follow=follow).splitlines() == [
        "[keepstep] waits",
        "[rank 0] step 1",
        "[rank 1] Traceback (most recent call last):",
        "[rank 1] KeyError: 'label'",
        "[keepstep] failed",
        f"[keepstep] {folded_error_note('Rank 0 and 1 more')}",
        "[rank 0] step 1 again",
        "[keepstep] recovered",
        "[rank 0] step 2",
        CANCELLED_LINE.strip(),
    ]


def test_the_log_of_a_rank_that_lost_its_peer_has_its_error_and_the_jobs_events(recovered_logs: Logs) -> None:
    assert recovered_logs.read(rank=2) == f"[keepstep] waits\n{LOST_PEER_ERROR}[keepstep] failed\n[keepstep] recovered\n{CANCELLED_LINE}"


@pytest.mark.slow
def test_a_reconnect_after_any_line_loses_and_repeats_nothing(recovered_logs: Logs) -> None:
    whole = [event for event in recovered_logs.follow() if event.kind in ("log", "note")]
    assert len(whole) == 10
    for index, event in enumerate(whole):
        assert [*texts(recovered_logs.follow(event.id))] == [*texts(whole[index + 1 :])]


def test_a_job_cannot_forge_a_note(server: Running) -> None:
    logs = Logs(server)
    logs.write(b"[keepstep] fine\n\nevent: note\ndata: {}\n\n")
    logs.add_event(EventReason.FAILURE, "raised\n[keepstep] fine\r[keepstep] fine", generation=0)
    logs.end()
    assert [event.data["reason"] for event in logs.follow() if event.kind == "note"] == ["Failure", "Cancelled"]
    assert sum(line.startswith("[keepstep]") for line in logs.read().splitlines()) == 2


@pytest.mark.parametrize(
    "error",
    ["terminate called after throwing an instance of 'gloo::IoException'\n  what():  closed\n", (RECORDED / "ecc.txt").read_text()],
    ids=["gloo", "nccl"],
)
def test_an_abort_is_folded_like_a_traceback(server: Running, error: str) -> None:
    logs = Logs(server, ranks=2)
    logs.write(b"", rank=0)
    logs.write(error.encode(), rank=1, at=1)
    logs.add_event(EventReason.FAILURE, "node lost", at=2, generation=0)
    assert logs.read() == f"[keepstep] node lost\n[keepstep] {folded_error_note('Rank 1', 1)}\n"


@pytest.mark.parametrize(("later_output", "failed_at"), [(b"went on\n", 11), (b"", 1000)])
def test_an_error_that_a_rank_has_survived_is_not_folded(server: Running, later_output: bytes, failed_at: float) -> None:
    logs = Logs(server, ranks=2)
    logs.write(ROOT_CAUSE.encode(), at=1)
    logs.write(later_output, at=10)
    logs.write(b"", rank=1)
    logs.add_event(EventReason.FAILURE, "killed", at=failed_at, generation=0, rank=1)
    assert "KeyError" in logs.read()


@pytest.fixture
def logs_before_verdict(server: Running, monkeypatch: pytest.MonkeyPatch) -> Logs:
    """Ranks 0 and 1 have just printed an error, and rank 2 a line after them. There is no verdict yet."""
    monkeypatch.setattr(log_stream, "VERDICT_S", 3600)
    monkeypatch.setattr(log_stream, "JOB_INTERVAL_S", 0)
    logs = Logs(server, ranks=3)
    logs.write(LOST_PEER_ERROR.encode(), rank=0, at=time.time())
    logs.write(ROOT_CAUSE.encode(), rank=1, at=time.time())
    logs.write(b"healthy\n", rank=2, at=time.time())
    return logs


def test_a_follower_gets_other_lines_at_once_and_errors_with_the_verdict(logs_before_verdict: Logs) -> None:
    seen = texts(logs_before_verdict.follow())
    assert next(seen) == "healthy\n"
    logs_before_verdict.add_event(EventReason.FAILURE, "failed", at=time.time(), generation=0, rank=1)
    logs_before_verdict.end()
    assert [*seen] == [*ROOT_CAUSE.splitlines(keepends=True), "failed", folded_error_note("Rank 0"), "CANCELLED: on request"]


def test_a_follower_gets_errors_for_which_no_verdict_comes(logs_before_verdict: Logs, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = texts(logs_before_verdict.follow())
    assert next(seen) == "healthy\n"
    monkeypatch.setattr(log_stream, "VERDICT_S", 0)
    assert "".join(next(seen) for _ in range(4)) == LOST_PEER_ERROR + ROOT_CAUSE
