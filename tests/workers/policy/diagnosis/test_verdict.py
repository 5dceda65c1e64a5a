"""Blame: how the ranks of a generation ended -> the class, the cause, the blamed rank and the signature."""

import signal
from dataclasses import replace

import pytest

from tests.workers.make import NOW, PEER_GONE, ended, error, rank
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.verdict import (
    DRILL_EXIT_CODE,
    SECONDARY,
    has_only_secondary_failures,
    is_secondary_failure,
    judge_failure,
)

USER, MEMORY, DISK, INFRASTRUCTURE, UNKNOWN = (
    FailureClass.USER,
    FailureClass.OUT_OF_MEMORY,
    FailureClass.DISK_FULL,
    FailureClass.INFRASTRUCTURE,
    FailureClass.UNKNOWN,
)
LOADER_KILLED = "DataLoader worker (pid 7) is killed by signal: Killed."
VICTIM = ended(0, 1, NOW - 2, error=error("RuntimeError", PEER_GONE))
RAISED = ended(1, 1, NOW - 1, error=error("ValueError", "bad sample"))


def raised(type: str, message: str = "") -> RankReport:
    return ended(1, 1, error=error(type, message))


@pytest.mark.parametrize(
    ("ranks", "kind", "cause", "blamed", "signature"),
    [
        pytest.param([rank(0), ended(1, -9)], INFRASTRUCTURE, "signal", 1, "signal SIGKILL rank 1", id="killed"),
        pytest.param(
            [ended(0, -6, NOW - 2, tail="Terminating process because the JAX distributed service detected fatal errors."), ended(1, -9)],
            INFRASTRUCTURE,
            "signal",
            1,
            "signal SIGKILL rank 1",
            id="JAX aborts the survivor",
        ),
        pytest.param(
            [ended(0, -6, NOW - 2, tail="terminate called after throwing an instance of 'gloo::IoException'"), ended(1, -9)],
            INFRASTRUCTURE,
            "signal",
            1,
            "signal SIGKILL rank 1",
            id="gloo aborts the survivor",
        ),
        pytest.param([rank(0), ended(1, -11)], INFRASTRUCTURE, "signal", 1, "signal SIGSEGV", id="segmentation fault"),
        pytest.param([rank(0), ended(1, -40)], INFRASTRUCTURE, "signal", 1, "signal signal 40", id="a signal without a name"),
        pytest.param(
            [VICTIM, ended(1, -9, NOW)], INFRASTRUCTURE, "signal", 1, "signal SIGKILL rank 1", id="signal, seen after its consequence"
        ),
        pytest.param(
            [VICTIM, RAISED], USER, "exception", 1, "ValueError at train.py:9 in step", id="exception, seen after its consequence"
        ),
        pytest.param(
            [ended(0, -6, NOW - 1), ended(1, -9, NOW - 2)], INFRASTRUCTURE, "signal", 1, "signal SIGKILL rank 1", id="the first signal"
        ),
        pytest.param(
            [ended(0, -9, signaled_by_us=True), RAISED],
            USER,
            "exception",
            1,
            "ValueError at train.py:9 in step",
            id="our signal is not blamed",
        ),
        pytest.param([ended(0, 0, NOW - 3), ended(1, 1, error=VICTIM.error)], USER, "early_exit", 0, "early_exit rank 0", id="left early"),
        pytest.param(
            [ended(0, 0), RAISED], USER, "exception", 1, "ValueError at train.py:9 in step", id="one exits with 0, the other raises"
        ),
        pytest.param([VICTIM], UNKNOWN, "exception", 0, "RuntimeError at train.py:9 in step", id="only a secondary failure"),
        pytest.param([raised("MemoryError")], MEMORY, "exception", 1, "MemoryError at train.py:9 in step", id="host memory"),
        pytest.param(
            [raised("torch.OutOfMemoryError", "CUDA out of memory")],
            MEMORY,
            "exception",
            1,
            "torch.OutOfMemoryError at train.py:9 in step",
            id="GPU memory of torch",
        ),
        pytest.param(
            [raised("tensorflow.errors.ResourceExhaustedError")],
            MEMORY,
            "exception",
            1,
            "tensorflow.errors.ResourceExhaustedError at train.py:9 in step",
            id="GPU memory of TensorFlow",
        ),
        pytest.param(
            [raised("RuntimeError", "DefaultCPUAllocator: can't allocate memory: you tried to allocate 8 bytes")],
            MEMORY,
            "exception",
            1,
            "RuntimeError at train.py:9 in step",
            id="the allocator of torch",
        ),
        pytest.param(
            [raised("XlaRuntimeError", "RESOURCE_EXHAUSTED: out of memory")],
            MEMORY,
            "exception",
            1,
            "XlaRuntimeError at train.py:9 in step",
            id="GPU memory of JAX",
        ),
        pytest.param(
            [raised("torch.distributed.DistNetworkError", "EADDRINUSE, address already in use")],
            INFRASTRUCTURE,
            "exception",
            1,
            "torch.distributed.DistNetworkError at train.py:9 in step",
            id="a port that is taken",
        ),
        pytest.param([ended(1, 3)], USER, "exit_code", 1, "exit code 3 rank 1", id="exit code"),
        pytest.param(
            [ended(1, 1, tail="bind: Address already in use")], INFRASTRUCTURE, "exit_code", 1, "exit code 1 rank 1", id="port in the tail"
        ),
        pytest.param([ended(1, 1, tail="x\nBroken pipe\n")], UNKNOWN, "exit_code", 1, "exit code 1 rank 1", id="consequence in the tail"),
        pytest.param([ended(1, -9, oom_killed="counted")], MEMORY, "oom_killed", 1, "oom_killed", id="the kernel killed it for memory"),
        pytest.param([ended(1, -9, drill="oom")], MEMORY, "oom_killed", 1, "oom_killed", id="an out-of-memory drill"),
        pytest.param(
            [ended(1, -9, oom_killed="counted", drill="kill")],
            INFRASTRUCTURE,
            "signal",
            1,
            "signal SIGKILL rank 1",
            id="a drill's SIGKILL while another was killed for memory",
        ),
        pytest.param(
            [ended(1, -11, oom_killed="counted")], INFRASTRUCTURE, "signal", 1, "signal SIGSEGV", id="no SIGKILL, no kill for memory"
        ),
        pytest.param(
            [ended(0, -9, signaled_by_us=True, oom_killed="counted"), ended(1, 3)],
            USER,
            "exit_code",
            1,
            "exit code 3 rank 1",
            id="our own SIGKILL is not an OOM kill",
        ),
        pytest.param([ended(1, 137, oom_killed="counted")], MEMORY, "oom_killed", 1, "oom_killed 137 rank 1", id="killed below a shell"),
        pytest.param([ended(1, 137)], INFRASTRUCTURE, "exit_code", 1, "exit code 137 rank 1", id="a shell reports SIGKILL"),
        pytest.param([ended(1, 143)], INFRASTRUCTURE, "exit_code", 1, "exit code 143 rank 1", id="a shell reports SIGTERM"),
        pytest.param([ended(1, 255)], USER, "exit_code", 1, "exit code 255 rank 1", id="255 is not a signal"),
        pytest.param(
            [raised("RuntimeError", LOADER_KILLED)],
            INFRASTRUCTURE,
            "exception",
            1,
            "RuntimeError at train.py:9 in step",
            id="loader killed",
        ),
        pytest.param(
            [replace(raised("RuntimeError", LOADER_KILLED), oom_killed="counted")],
            MEMORY,
            "oom_killed",
            1,
            "RuntimeError at train.py:9 in step",
            id="loader killed for memory",
        ),
        pytest.param(
            [raised("OSError", "[Errno 28] No space left on device: 'a'")],
            DISK,
            "disk_full",
            1,
            "OSError at train.py:9 in step",
            id="disk full by errno",
        ),
        pytest.param(
            [raised("OSError", "[Errno 122] Disk quota exceeded")], DISK, "disk_full", 1, "OSError at train.py:9 in step", id="quota"
        ),
        pytest.param(
            [replace(raised("RuntimeError", "unexpected pos 64 vs 0"), disk_full="/data has 0 bytes free")],
            DISK,
            "disk_full",
            1,
            "RuntimeError at train.py:9 in step",
            id="disk full according to the file system",
        ),
        pytest.param(
            [replace(raised("KeyError", "'x'"), disk_full="/data has 0 bytes free")],
            USER,
            "exception",
            1,
            "KeyError at train.py:9 in step",
            id="a full disk makes no KeyError",
        ),
        pytest.param([ended(1, 1, disk_full="/data has 0 bytes free")], DISK, "disk_full", 1, "disk_full 1 rank 1", id="disk full"),
        pytest.param(
            [ended(1, 125, error=replace(error("FileNotFoundError", "no folder", "before the first line"), raised_by_keepstep=True))],
            INFRASTRUCTURE,
            "cannot_start",
            1,
            "FileNotFoundError at before the first line",
            id="our own set-up failed",
        ),
        pytest.param(
            [raised("keepstep.state.tree.StateUnavailable", "the snapshot of step 4 is gone")],
            INFRASTRUCTURE,
            "stale_state",
            1,
            "keepstep.state.tree.StateUnavailable at train.py:9 in step",
            id="the state that was to be restored is gone",
        ),
        pytest.param([ended(1, DRILL_EXIT_CODE, drill="exit")], INFRASTRUCTURE, "exit_code", 1, "drill exit", id="exit drill"),
        pytest.param([ended(1, 3, drill="exit")], USER, "exit_code", 1, "exit code 3 rank 1", id="an own exit after the drill was sent"),
    ],
)
def test_the_way_ranks_end_decides_class_cause_and_blame(
    ranks: list[RankReport], kind: FailureClass, cause: str, blamed: int, signature: str
) -> None:
    verdict = judge_failure(ranks)
    assert verdict is not None
    assert (verdict.kind, verdict.cause, verdict.rank, verdict.signature) == (kind, cause, blamed, signature)
    assert judge_failure(list(reversed(ranks))) == verdict


@pytest.mark.parametrize(
    "ranks",
    [
        [],
        [rank(0), rank(1)],
        [ended(0), ended(1)],
        [ended(0), rank(1)],
        [ended(0, -9, signaled_by_us=True), ended(1, 143, signaled_by_us=True)],
    ],
)
def test_no_verdict_if_ranks_run_exit_cleanly_or_die_of_our_signal(ranks: list[RankReport]) -> None:
    assert judge_failure(ranks) is None


@pytest.mark.parametrize(
    ("report", "evidence"),
    [
        (ended(1, -9), "rank 1 was killed by SIGKILL"),
        (ended(1, -9, drill="kill"), "rank 1 was killed by SIGKILL, sent by drill kill"),
        (ended(1, 3), "rank 1 exited with code 3"),
        (ended(1, 143), "rank 1 exited with code 143: its command was killed by SIGTERM"),
        (ended(1, -9, oom_killed="the kernel counted it"), "rank 1 was killed by SIGKILL: the kernel counted it"),
        (ended(1, 3, disk_full="/data has 0 bytes free of 9"), "rank 1 exited with code 3; disk full: /data has 0 bytes free of 9"),
        (ended(1, DRILL_EXIT_CODE, drill="exit"), f"rank 1 exited with code {DRILL_EXIT_CODE}, injected by drill exit"),
        (ended(1, 1, error=error("KeyError", "'a'\nsecond line")), "rank 1 raised \"KeyError: 'a'\" (train.py:9 in step)"),
        (ended(1, 1, error=error("AssertionError")), 'rank 1 raised "AssertionError" (train.py:9 in step)'),
    ],
)
def test_the_evidence_says_how_the_rank_ended(report: RankReport, evidence: str) -> None:
    verdict = judge_failure([report])
    assert verdict is not None
    assert verdict.evidence == evidence


def test_a_tensorflow_worker_that_lost_its_peer_is_not_blamed() -> None:
    message = (
        "Collective ops is aborted by: Socket closed\nAdditional GRPC error information from remote target /job:worker/replica:0/task:0"
    )
    assert is_secondary_failure(raised("UnavailableError", message))
    assert not is_secondary_failure(raised("UnavailableError", "Error executing an HTTP request"))


@pytest.mark.parametrize("words", SECONDARY)
def test_secondary_failures_are_recognized_by_their_error_text(words: str) -> None:
    assert is_secondary_failure(ended(0, 1, error=error("RuntimeError", f"[gloo] {words} [10.0.0.2]")))
    assert is_secondary_failure(ended(0, 1, tail=f"E0101 {words}"))
    assert not is_secondary_failure(ended(0, -int(signal.SIGSEGV), tail=words))
    assert not is_secondary_failure(rank(0, tail=words))
    assert not is_secondary_failure(ended(0, 1, error=error("ValueError", "bad"), tail=words))


@pytest.mark.parametrize(
    ("ranks", "expected"),
    [
        ([VICTIM, rank(1)], True),
        ([VICTIM, ended(1, 1, error=VICTIM.error)], False),
        ([VICTIM, ended(1, 0)], False),
        ([VICTIM, ended(1, 0), rank(2)], False),
        ([VICTIM, RAISED, rank(2)], False),
        ([VICTIM, ended(1, -9), rank(2)], False),
        ([rank(0), rank(1)], False),
    ],
)
def test_wait_for_the_culprit_only_while_it_may_still_show(ranks: list[RankReport], expected: bool) -> None:
    assert has_only_secondary_failures(ranks) is expected
