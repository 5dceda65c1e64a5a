"""Turns a trace of node faults into the faults of one job. PURE.

The trace gives their order, their classes and their bursts. It does not say how a job would notice them, so ``SYMPTOMS`` is our choice.
"""

import random
from collections.abc import Iterable, Mapping
from itertools import cycle
from typing import NamedTuple

RANKS = 3  # one on each host
BURST_S = 60.0  # faults that follow each other within this time strike together
OUTAGE_EVERY = 8  # strikes
DURING_RECOVERY = 0.1  # the share of the trace's strikes after which a rank dies again while it starts
SYMPTOMS = {
    "GPU": "gpu_error",
    "Unknown Error": "killed_rank",
    "Stress Test Failure": "crashed_rank",
    "Fan": "frozen_rank",
    "Parameter Plane Cable": "link_down",
    "NIC": "link_down",
}
OTHER_SYMPTOMS = {"Hardware Failure": "power_loss", "Software Failure": "killed_agent", "Other Failure": "killed_agent"}  # by level
OUTAGES = (
    *("failed_read", "storage_errors", "killed_head", "cleaned_shm", "switch_down", "out_of_memory", "killed_services", "nan"),
    *("storage_unmounted", "flipped_bit", "cleaned_tmp", "failing_node", "killed_control", "full_memory", "slow_node", "dead_gpu"),
)


class Fault(NamedTuple):
    kind: str  # a function in ``faults``
    rank: int  # it hits the host that has this rank then


Strike = tuple[Fault, ...]
Row = Mapping[str, str]


def plan_strikes(trace: Iterable[Row], faults: int, outage_every: int = OUTAGE_EVERY) -> list[Strike]:
    """Return strikes with at least ``faults`` faults in all. A shorter plan is the start of a longer one."""
    dice = random.Random(0)
    bursts, outages = cycle(_find_bursts(trace)), cycle(OUTAGES)
    strikes: list[Strike] = []
    while sum(map(len, strikes)) < faults:
        if (len(strikes) + 1) % outage_every == 0:
            strikes.append((Fault(next(outages), dice.randrange(RANKS)),))
            continue
        kinds = {int(row["node"]) % RANKS: SYMPTOMS.get(row["class"], OTHER_SYMPTOMS[row["level"]]) for row in next(bursts)}
        again = [Fault("death_at_start", 0)] if dice.random() < DURING_RECOVERY else []
        strikes.append((*again, *(Fault(kind, rank) for rank, kind in kinds.items())))
    return strikes


def _find_bursts(trace: Iterable[Row]) -> list[list[Row]]:
    bursts: list[list[Row]] = []
    for row in sorted(trace, key=lambda row: float(row["start_s"])):
        if not bursts or float(row["start_s"]) - float(bursts[-1][-1]["start_s"]) > BURST_S:
            bursts.append([])
        bursts[-1].append(row)
    return bursts
