"""What the flight recorders of ranks on GPUs prove. Each of these ranks spins in a line of its script."""

import math
from dataclasses import replace

import pytest

from tests.workers.make import NOW, rank, spec
from workers.contract.agent_messages import CollectiveWait, ProcessStack, RankStacks
from workers.policy.diagnosis.hang_proof import GroupSilence, compute_retry_s, is_hang_proven, is_overdue, judge_hang

SPINS = ProcessStack(1, "R", ("main (train.py:9)",), "main (train.py:9)", is_active=True)
IN_TORCH = replace(SPINS, frames=("wait (torch/distributed/fsdp/_runtime_utils.py:5)", *SPINS.frames))


def gpu_rank(pending: str | None, *states: str, name: str = "all_reduce", own: ProcessStack = SPINS, **entered: int) -> RankStacks:
    """``pending``: the process group whose last collective has not ended. ``entered``: its number, by process group."""
    found = None if pending is None else CollectiveWait(name, pending, entered[pending], "started" in states, "overdue" in states)
    return RankStacks(0, own, (), "", found, entered)


IN_COLLECTIVE, OVERDUE = gpu_rank("a", "started", a=7), gpu_rank("a", "started", "overdue", a=7)
CASES = {  # ranks, certain, blamed, why
    "one evaluates": ([OVERDUE, gpu_rank(None, a=6)], False, 1, "not in the collective but in main"),
    "one works inside PyTorch": ([OVERDUE, gpu_rank(None, own=IN_TORCH, a=6)], False, 1, "has not entered all_reduce 7 of a"),
    "one runs a long kernel": ([OVERDUE, gpu_rank("a", a=7)], False, 1, "its GPU has not reached all_reduce 7 of a"),
    "the long kernel has just ended": ([OVERDUE, IN_COLLECTIVE], False, None, "does not finish"),
    "long kernels in two groups": (
        [gpu_rank("a", a=7), gpu_rank("a", a=7), gpu_rank("b", b=7), gpu_rank("b", b=7)],
        False,
        None,
        "2 in all_reduce 7 of b",
    ),
    "the root of a broadcast is ahead": ([gpu_rank("a", a=8), gpu_rank("a", a=7)], False, None, "different collectives"),
    "the collective never ends": ([OVERDUE, OVERDUE], True, None, "a GPU or the network may have failed"),
    "the only GPU hangs": ([OVERDUE], True, None, "all_reduce 7 of a does not finish"),
    "they wait for each other": (
        [gpu_rank("a", a=7, b=2), gpu_rank("b", a=6, b=3)],
        True,
        None,
        "1 in all_reduce 7 of a, 1 in all_reduce 3 of b",
    ),
    "one calls another operation": (
        [IN_COLLECTIVE, gpu_rank("a", name="barrier", a=7), IN_COLLECTIVE],
        True,
        1,
        "different collective than the others",
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_only_collectives_that_cannot_finish_prove_a_hang(case: str) -> None:
    seen, certain, blamed, why = CASES[case]
    stacks = {number: replace(one, rank=number) for number, one in enumerate(seen)}
    ranks = [rank(number, step=40 + number) for number in stacks]  # a CPU may be steps ahead of its GPU
    assert is_hang_proven(spec(nodes=len(seen), gpus_per_node=1), ranks, stacks) is certain
    verdict = judge_hang(ranks, stacks, GroupSilence(20, NOW - 20, 600, "timeouts.hang_s"), certain)
    assert verdict.rank == blamed
    assert why in verdict.evidence


@pytest.mark.parametrize(
    ("running_s", "elements", "traffic", "overdue"),
    [(9, 1, False, False), (12, 10**7, False, True), (12, 10**9, False, False), (12, 10**7, True, False), (12, 1, True, True)],
)
def test_a_large_collective_gets_more_time(running_s: float, elements: int, traffic: bool, overdue: bool) -> None:
    assert is_overdue(running_s, elements, traffic) is overdue


@pytest.mark.parametrize(
    ("nodes", "gpus", "env", "retry_s"),
    [
        (2, 8, {}, 30),
        (2, 8, {"NCCL_IB_TIMEOUT": "22"}, 120),
        (2, 8, {"NCCL_IB_TIMEOUT": "22", "NCCL_IB_RETRY_CNT": "1"}, 17),
        (2, 8, {"NCCL_IB_TIMEOUT": "long", "NCCL_IB_RETRY_CNT": "13"}, 30),
        (2, 8, {"NCCL_IB_TIMEOUT": "0"}, math.inf),
        (1, 8, {}, 0),
        (2, 0, {}, 0),
    ],
)
def test_nccl_retries_only_between_nodes_with_gpus(nodes: int, gpus: int, env: dict[str, str], retry_s: float) -> None:
    assert compute_retry_s(spec(nodes=nodes, gpus_per_node=gpus), env) == pytest.approx(retry_s, abs=1)
