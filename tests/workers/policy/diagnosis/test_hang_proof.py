"""Blame of a hang: ranks, their states and Python stacks -> the rank that is not where the others wait for it, and why."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import RankPhase
from tests.workers.make import NOW, ended, rank, spec, stacks
from tests.workers.policy.sample_stacks import BARRIER, ON_A_LOCK, REDUCE, SLEEPS, idle_stacks
from workers.contract.agent_messages import CollectiveWait, KernelWait, ProcessStack, RankStacks
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.hang_proof import (
    TEXT_OF_ALL,
    TEXT_OF_RANK,
    GroupSilence,
    RankActivity,
    classify_activity,
    describe_pause,
    is_hang_proven,
    judge_hang,
    trim_stacks,
)

SILENCE = GroupSilence(12.3, NOW - 12, 10.0, "timeouts.hang_s")
UNKNOWN, INFRASTRUCTURE = FailureClass.UNKNOWN, FailureClass.INFRASTRUCTURE
BACKWARD = ("_engine_run_backward (torch/autograd/graph.py:979)", "backward (torch/_tensor.py:623)", "main (train.py:18)")
IN_BACKWARD = ("backward (layers.py:40)", *BACKWARD)
LOADER = (
    "select (selectors.py:415)",
    "wait (multiprocessing/connection.py:947)",
    "get (multiprocessing/queues.py:113)",
    "_try_get_data (torch/utils/data/dataloader.py:1291)",
    "main (train.py:12)",
)
IDLE = ("select (selectors.py:415)", "wait (multiprocessing/connection.py:947)", "get (multiprocessing/queues.py:113)")
# A forked process shows below its own frames those of the rank that made it.
IDLE_CHILD = ProcessStack(
    900, "S", (*IDLE, "_worker_loop (torch/utils/data/_utils/worker.py:334)", "main (train.py:12)"), "main (train.py:12)"
)
BUSY_CHILD = ProcessStack(901, "S", ("__getitem__ (data.py:5)", "fetch (torch/utils/data/_utils/fetch.py:54)"), "__getitem__ (data.py:5)")
STOPPED_CHILD = ProcessStack(902, "T", ("__getitem__ (data.py:5)",), "__getitem__ (data.py:5)")


def stacks_at(number: int, frames: tuple[str, ...], *children: ProcessStack) -> RankStacks:
    own = next((f for f in frames if "train.py" in f or "layers.py" in f), None)
    return stacks(number, *frames, place=own, children=children)


@pytest.mark.parametrize(
    ("ranks", "rank_stacks", "blamed", "kind", "why"),
    [
        pytest.param(
            [rank(0, step=10), rank(1, os_state="T")], [], 1, INFRASTRUCTURE, "its process is stopped (SIGSTOP)", id="one is stopped"
        ),
        pytest.param(
            [ended(0), rank(1, os_state="T")],
            [],
            1,
            INFRASTRUCTURE,
            "its process is stopped (SIGSTOP)",
            id="one is stopped, the other has exited",
        ),
        pytest.param(
            [rank(0), rank(1, os_state="T")],
            [stacks_at(0, SLEEPS), stacks_at(1, REDUCE)],
            1,
            INFRASTRUCTURE,
            "its process is stopped (SIGSTOP)",
            id="stopped in the collective, while another is outside",
        ),
        pytest.param(
            [rank(0, step=10), ended(1)],
            [stacks_at(0, REDUCE)],
            1,
            UNKNOWN,
            "it exited with code 0, and the others wait for it in a collective",
            id="left while others need it",
        ),
        pytest.param(
            [rank(0), ended(1)], [stacks_at(0, SLEEPS)], 0, UNKNOWN, "it is in stuck (train.py:7)", id="works on after the other has left"
        ),
        pytest.param(
            [rank(0, phase=RankPhase.RESTORE), rank(1)],
            [stacks_at(0, REDUCE), stacks_at(1, SLEEPS)],
            0,
            UNKNOWN,
            "it has not restored its state yet, but others have",
            id="still restores",
        ),
        pytest.param(
            [rank(0), rank(1)],
            [stacks_at(0, BACKWARD), stacks_at(1, SLEEPS)],
            1,
            UNKNOWN,
            "it is not in the collective but in stuck (train.py:7)",
            id="outside of the collective",
        ),
        pytest.param(
            [rank(0), rank(1, step=39)],
            [stacks_at(0, SLEEPS), stacks_at(1, REDUCE)],
            0,
            UNKNOWN,
            "it is not in the collective but in stuck (train.py:7)",
            id="the stack says more than the step",
        ),
        pytest.param(
            [rank(0), rank(1)],
            [stacks_at(0, BACKWARD), stacks_at(1, IN_BACKWARD)],
            1,
            UNKNOWN,
            "it is not in the collective but in backward (layers.py:40)",
            id="user code inside of backward",
        ),
        pytest.param(
            [rank(0), rank(1), rank(2)],
            [stacks_at(0, SLEEPS), stacks_at(1, REDUCE), stacks_at(2, SLEEPS)],
            0,
            UNKNOWN,
            "it is not in the collective but in stuck (train.py:7); also outside the collective: rank 2",
            id="two are outside",
        ),
        pytest.param(
            [rank(0), rank(1)],
            [stacks_at(0, REDUCE), stacks_at(1, LOADER, IDLE_CHILD, BUSY_CHILD)],
            1,
            UNKNOWN,
            "it waits for its data loader process 901, which is in __getitem__ (data.py:5)",
            id="a data loader process that does not come back",
        ),
        pytest.param(
            [rank(0), rank(1)],
            [stacks_at(0, REDUCE), stacks_at(1, LOADER, BUSY_CHILD, STOPPED_CHILD)],
            1,
            INFRASTRUCTURE,
            "it waits for its data loader process 902, which is stopped (SIGSTOP)",
            id="a stopped data loader process",
        ),
        pytest.param([rank(0)], [stacks_at(0, SLEEPS)], 0, UNKNOWN, "it is in stuck (train.py:7)", id="the only rank"),
        pytest.param([rank(0), rank(1, step=39)], [], 1, UNKNOWN, "it is the furthest behind", id="no stacks, a step behind"),
        pytest.param(
            [rank(0), rank(1, step=39)],
            [stacks_at(0, REDUCE), stacks_at(1, REDUCE)],
            1,
            UNKNOWN,
            "it is the furthest behind",
            id="all wait, one behind",
        ),
        pytest.param([rank(0), rank(1, step=None)], [], 1, UNKNOWN, "it is the furthest behind", id="no first step"),
        pytest.param([rank(0), rank(1, step=39, drill="stop")], [], 1, INFRASTRUCTURE, "it is the furthest behind", id="a drill"),
        pytest.param(
            [rank(0), rank(1), rank(2)],
            [stacks_at(0, REDUCE), stacks_at(1, BARRIER), stacks_at(2, REDUCE)],
            1,
            UNKNOWN,
            "it waits in a different place than the others: rank 0 at main (train.py:20), rank 1 at main (train.py:30)",
            id="one is in another collective",
        ),
        pytest.param(
            [rank(0), rank(1)],
            [stacks_at(0, REDUCE), stacks_at(1, BARRIER)],
            None,
            UNKNOWN,
            "the ranks wait in different places: rank 0 at main (train.py:20), rank 1 at main (train.py:30)",
            id="two in different collectives",
        ),
        pytest.param([rank(0), rank(1)], [], None, UNKNOWN, "no rank stands out", id="nothing is known"),
        pytest.param(
            [rank(0), rank(1)],
            [stacks_at(0, REDUCE), stacks_at(1, REDUCE)],
            None,
            UNKNOWN,
            "no rank stands out",
            id="all at the same place",
        ),
        pytest.param(
            [rank(0), rank(1)], [stacks_at(0, SLEEPS), stacks_at(1, SLEEPS)], None, UNKNOWN, "no rank stands out", id="all outside"
        ),
    ],
)
def test_a_hang_is_blamed_on_the_rank_that_stands_out(
    ranks: list[RankReport], rank_stacks: list[RankStacks], blamed: int | None, kind: FailureClass, why: str
) -> None:
    verdict = judge_hang(ranks, {s.rank: s for s in rank_stacks}, SILENCE)
    assert (verdict.cause, verdict.rank, verdict.kind, verdict.at) == ("hang", blamed, kind, NOW - 12)
    named = "" if blamed is None else f"rank {blamed} is blamed: "
    assert verdict.evidence.startswith(f"no step for 12.3 s; {named}{why}")


def test_the_same_place_has_the_same_signature_on_another_rank() -> None:
    one = judge_hang([rank(0), rank(1)], {0: stacks_at(0, REDUCE), 1: stacks_at(1, SLEEPS)}, SILENCE)
    other = judge_hang([rank(0), rank(1)], {0: stacks_at(0, SLEEPS), 1: stacks_at(1, REDUCE)}, SILENCE)
    elsewhere = judge_hang([rank(0), rank(1)], {0: stacks_at(0, ("wait (train.py:90)",)), 1: stacks_at(1, REDUCE)}, SILENCE)
    assert one.signature == other.signature == "hang at stuck (train.py:7)"
    assert elsewhere.signature != one.signature


def test_stacks_are_kept_within_limits_the_blamed_first() -> None:
    long = {n: stacks(n, "x" * 2 * TEXT_OF_RANK) for n in range(50)}
    kept = trim_stacks(long, first=40)
    assert 40 in kept
    assert all(len(text) == TEXT_OF_RANK for text in kept.values())
    assert sum(map(len, kept.values())) == TEXT_OF_ALL


QUIET_CHILD = replace(IDLE_CHILD, is_active=False, waits_for=KernelWait.SOMETHING)
STUCK_CHILD = replace(
    BUSY_CHILD, frames=("acquire (logging/__init__.py:927)", *BUSY_CHILD.frames), is_active=False, waits_for=KernelWait.LOCK
)
FORWARD = ("forward (train.py:7)", "_call_impl (torch/nn/modules/module.py:1773)", "forward (torch/nn/parallel/distributed.py:1661)")
CHECKPOINT = ("_write_files (torch/distributed/checkpoint/filesystem.py:400)", "main (train.py:19)")


@pytest.mark.parametrize(
    ("rank_stacks", "found"),
    [
        pytest.param(idle_stacks(0, REDUCE), RankActivity.IN_COLLECTIVE, id="waits for others"),
        pytest.param(idle_stacks(0, REDUCE, is_active=True), RankActivity.BUSY, id="data moves in the collective"),
        pytest.param(idle_stacks(0, REDUCE, is_active=None), RankActivity.BUSY, id="unknown whether it works"),
        pytest.param(idle_stacks(0, FORWARD, KernelWait.SOMETHING), RankActivity.BUSY, id="user code that DDP calls"),
        pytest.param(idle_stacks(0, CHECKPOINT, KernelWait.SOMETHING), RankActivity.BUSY, id="torch.distributed writes a checkpoint"),
        pytest.param(idle_stacks(0, ON_A_LOCK), RankActivity.STUCK, id="a Python lock"),
        pytest.param(idle_stacks(0, ON_A_LOCK[1:]), RankActivity.STUCK, id="a lock that the user's line takes"),
        pytest.param(
            idle_stacks(0, ON_A_LOCK[1:], KernelWait.SOMETHING), RankActivity.BUSY, id="a lock of a C extension that the user's line calls"
        ),
        pytest.param(
            idle_stacks(0, ("read (soundfile.py:9)", *ON_A_LOCK[1:])), RankActivity.BUSY, id="a lock inside a package of one file"
        ),
        pytest.param(idle_stacks(0, ()), RankActivity.BUSY, id="a lock of a program that is not Python"),
        pytest.param(idle_stacks(0, ("read (pyarrow/fs.py:9)", *ON_A_LOCK[1:])), RankActivity.BUSY, id="a lock inside a package"),
        pytest.param(
            idle_stacks(0, (ON_A_LOCK[0], "read (pyarrow/fs.py:9)", *ON_A_LOCK[1:])),
            RankActivity.BUSY,
            id="a Python lock that a package waits for",
        ),
        pytest.param(idle_stacks(0, ON_A_LOCK, KernelWait.FILE), RankActivity.STUCK, id="a dead file system"),
        pytest.param(idle_stacks(0, ON_A_LOCK, KernelWait.SIGNAL), RankActivity.BUSY, id="a signal, perhaps of a timer"),
        pytest.param(idle_stacks(0, ON_A_LOCK, KernelWait.SOMETHING), RankActivity.BUSY, id="sleeps, or waits for an answer"),
        pytest.param(idle_stacks(0, ON_A_LOCK, KernelWait.UNKNOWN), RankActivity.BUSY, id="the kernel does not say"),
        pytest.param(
            idle_stacks(0, ON_A_LOCK, busy_thread_place="upload (train.py:50)"), RankActivity.BUSY, id="waits for a thread of its own"
        ),
        pytest.param(idle_stacks(0, ON_A_LOCK, KernelWait.PROCESS, children=(STUCK_CHILD,)), RankActivity.STUCK, id="its child is stuck"),
        pytest.param(idle_stacks(0, ON_A_LOCK, KernelWait.PROCESS, children=(QUIET_CHILD,)), RankActivity.BUSY, id="its child sleeps"),
        pytest.param(idle_stacks(0, ON_A_LOCK, KernelWait.PROCESS), RankActivity.BUSY, id="waits for a process that we do not see"),
        pytest.param(idle_stacks(0, ON_A_LOCK, children=(replace(QUIET_CHILD, is_active=True),)), RankActivity.BUSY, id="its child works"),
        pytest.param(
            idle_stacks(0, LOADER, KernelWait.SOMETHING, children=(QUIET_CHILD, STUCK_CHILD)),
            RankActivity.STUCK,
            id="its data loader is stuck",
        ),
        pytest.param(
            idle_stacks(0, LOADER, KernelWait.SOMETHING, children=(QUIET_CHILD,)), RankActivity.BUSY, id="no data loader is at work"
        ),
        pytest.param(
            idle_stacks(0, LOADER, KernelWait.SOMETHING, children=(STOPPED_CHILD,)), RankActivity.STOPPED, id="its data loader is stopped"
        ),
        pytest.param(
            idle_stacks(0, SLEEPS, is_active=True, pending_collective=CollectiveWait("all_reduce", "0", 7)),
            RankActivity.IN_COLLECTIVE,
            id="the flight recorder knows better",
        ),
        pytest.param(None, RankActivity.BUSY, id="no evidence"),
    ],
)
def test_a_rank_counts_as_busy_unless_its_stacks_prove_otherwise(rank_stacks: RankStacks | None, found: RankActivity) -> None:
    assert classify_activity(rank(0), rank_stacks, on_gpus=False) is found


def test_a_file_system_that_is_still_dead_after_a_restart_gets_time() -> None:
    dead = {0: idle_stacks(0, REDUCE), 1: idle_stacks(1, ON_A_LOCK, KernelWait.FILE)}
    locked = {0: idle_stacks(0, REDUCE), 1: idle_stacks(1, ON_A_LOCK)}
    ranks = [rank(0), rank(1)]
    assert [is_hang_proven(spec(), ranks, dead, again) for again in (False, True)] == [True, False]
    assert [is_hang_proven(spec(), ranks, locked, again) for again in (False, True)] == [True, True]


def test_a_stopped_process_is_stuck_unless_it_ran_while_it_was_watched() -> None:
    stopped = rank(0, os_state="T")
    assert classify_activity(stopped, None, on_gpus=False) is RankActivity.STOPPED
    assert classify_activity(stopped, idle_stacks(0, SLEEPS), on_gpus=False) is RankActivity.STOPPED
    assert classify_activity(stopped, idle_stacks(0, SLEEPS, is_active=True), on_gpus=False) is RankActivity.BUSY


def test_the_hang_drill_is_certain_whatever_other_threads_do() -> None:
    rank_stacks = idle_stacks(0, REDUCE, KernelWait.SIGNAL, is_active=True, busy_thread_place="f (x.py:1)")
    assert classify_activity(rank(0, drill="hang"), rank_stacks, on_gpus=False) is RankActivity.STUCK
    assert classify_activity(rank(0), rank_stacks, on_gpus=False) is RankActivity.BUSY


MAY_BE_WORKING = idle_stacks(1, SLEEPS, KernelWait.SOMETHING)


@pytest.mark.parametrize(
    ("ranks", "rank_stacks", "spec_fields", "certain"),
    [
        pytest.param([rank(0), rank(1)], [idle_stacks(0, REDUCE), idle_stacks(1, BARRIER)], {}, True, id="a deadlock of two collectives"),
        pytest.param([rank(0), rank(1)], [idle_stacks(0, REDUCE), idle_stacks(1, ON_A_LOCK)], {}, True, id="one is stuck on a lock"),
        pytest.param([rank(0), rank(1)], [idle_stacks(0, REDUCE), MAY_BE_WORKING], {}, False, id="one may go on"),
        pytest.param([rank(0), rank(1, os_state="T")], [idle_stacks(0, REDUCE)], {}, True, id="one is stopped"),
        pytest.param([rank(0, os_state="T"), rank(1)], [MAY_BE_WORKING], {}, True, id="one is stopped, the other works"),
        pytest.param([rank(0), rank(1)], [idle_stacks(0, REDUCE)], {}, False, id="one has no stack"),
        pytest.param([rank(0)], [idle_stacks(0, REDUCE)], {}, False, id="one has not reported"),
        pytest.param([rank(0), ended(1)], [idle_stacks(0, ON_A_LOCK)], {}, False, id="one has left with 0"),
        pytest.param(
            [rank(0), rank(1, phase=RankPhase.DONE)], [idle_stacks(0, REDUCE), idle_stacks(1, ON_A_LOCK)], {}, False, id="one is done"
        ),
        pytest.param(
            [rank(0), rank(1)], [idle_stacks(0, REDUCE), idle_stacks(1, BARRIER)], {"steps": 40}, False, id="all made their last step"
        ),
        pytest.param([rank(0), rank(1)], [idle_stacks(0, REDUCE), idle_stacks(1, BARRIER)], {"steps": 41}, True, id="one step is left"),
        pytest.param(
            [rank(0), rank(1)],
            [idle_stacks(0, REDUCE), idle_stacks(1, BARRIER)],
            {"gpus_per_node": 1},
            False,
            id="stacks of GPU jobs prove nothing",
        ),
        pytest.param(
            [rank(0), rank(1)],
            [
                idle_stacks(0, SLEEPS, is_active=True, pending_collective=CollectiveWait("all_reduce", "0", 7)),
                idle_stacks(1, SLEEPS, is_active=True, pending_collective=CollectiveWait("barrier", "0", 7)),
            ],
            {"gpus_per_node": 1},
            True,
            id="GPUs in different collectives",
        ),
        pytest.param(
            [rank(0), rank(1)],
            [idle_stacks(n, SLEEPS, is_active=True, pending_collective=CollectiveWait("all_reduce", "0", 7)) for n in (0, 1)],
            {"gpus_per_node": 1},
            False,
            id="GPUs in one long collective",
        ),
        pytest.param(
            [rank(0), rank(1)],
            [idle_stacks(0, SLEEPS, is_active=True, pending_collective=CollectiveWait("all_reduce", "0", 7)), idle_stacks(1, ON_A_LOCK)],
            {"gpus_per_node": 1},
            True,
            id="a GPU waits for a rank that is stuck",
        ),
    ],
)
def test_a_hang_needs_proof(ranks: list[RankReport], rank_stacks: list[RankStacks], spec_fields: dict[str, Any], certain: bool) -> None:
    assert is_hang_proven(spec(**spec_fields), ranks, {s.rank: s for s in rank_stacks}) is certain


@pytest.mark.parametrize(
    ("ranks", "rank_stacks", "expected_start"),
    [
        pytest.param(
            [rank(0), rank(1)],
            [idle_stacks(0, REDUCE), MAY_BE_WORKING],
            "rank 1 has been in stuck() (train.py:7) for 12 s; other ranks wait for it. KeepStep restarts the job only after 10 min, "
            "set by timeouts.hang_s",
            id="one works",
        ),
        pytest.param(
            [rank(0)],
            [idle_stacks(0, ("<module> (train.py:3)",), KernelWait.SOMETHING)],
            "rank 0 has been at train.py:3 for 12 s. KeepStep restarts",
            id="the only rank, outside of a function",
        ),
        pytest.param(
            [rank(0), rank(1)],
            [idle_stacks(0, SLEEPS, KernelWait.SOMETHING), MAY_BE_WORKING],
            "rank 0 has been in stuck() (train.py:7) for 12 s; 1 more rank is busy too. KeepStep",
            id="both work",
        ),
        pytest.param([rank(0), rank(1)], [], "rank 0 has been in phase step for 12 s; other ranks wait", id="nothing is known"),
    ],
)
def test_a_long_pause_is_described(ranks: list[RankReport], rank_stacks: list[RankStacks], expected_start: str) -> None:
    _, _, text = describe_pause(ranks, {s.rank: s for s in rank_stacks}, replace(SILENCE, limit_s=600.0))
    assert text.startswith(expected_start)
    _, _, text = describe_pause(ranks, {s.rank: s for s in rank_stacks}, replace(SILENCE, limit_s=600.0, setting_name="timeouts.start_s"))
    assert text.startswith(f"the job is still starting: {expected_start[:20]}")


def test_a_hang_names_phases_and_the_setting_that_changes_it() -> None:
    ranks = [rank(0), rank(1, phase=RankPhase.EVAL)]
    certain = judge_hang(ranks, {0: idle_stacks(0, REDUCE), 1: idle_stacks(1, ON_A_LOCK)}, SILENCE, certain=True)
    assert certain.evidence.endswith("in wait (threading.py:324), called at save (train.py:7), and waits for a lock")
    assert certain.advice.startswith("phases: step (rank 0), eval (rank 1); timeouts.deadlock_s sets how soon")
    uncertain = judge_hang(ranks, {0: idle_stacks(0, REDUCE), 1: MAY_BE_WORKING}, SILENCE)
    assert uncertain.advice.endswith("; the limit is 10 s, set by timeouts.hang_s")
    assert judge_hang([rank(0)], {}, SILENCE).advice.startswith("phase step; ")
