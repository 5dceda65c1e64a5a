"""Simulates months of four real-size jobs under KeepStep's rules for intervals, beside tuned asynchronous DCP.

This is a model, not a measurement. The rules are the real ones. Of the inputs, only the Python time per snapshot and the fixed cost per
step were measured, on a CPU: see ``snapshot_stall.py`` and ``overhead.py``. The rest are assumptions, listed with ``JOBS``.

The rival is torchrun with an automatic restart. It knows the true failure rate, and saves at Young's interval. Both have a free node.
"""

import argparse
import random
from collections.abc import Iterator
from dataclasses import dataclass
from statistics import fmean

from keepstep.common.save_intervals import (
    FIRST_CHECKPOINT_S,
    FailureRisk,
    SaveCost,
    choose_checkpoint_interval,
    choose_interval,
    round_to_steps,
    young_interval,
)

DAY_S = 86_400.0
MONTH_S = 30 * DAY_S
RATES = (3.8, 23.7)  # failures per 1,000 node-days: arXiv 2407.21783 and 2410.21680
DEAD_HOSTS = 0.25  # the share of failures that lose a node's memory; parity covers them on several nodes
DOWNLOAD, HASH, PARITY = 25.0, 6.5, 1.45  # GB/s from a GPU, on a core, and over half of a link of 25 Gbit
FINGERPRINT = 1000.0  # GB/s on a GPU, with its two passes
HOST_PASSES = 3  # one for the checksums, and two for the fingerprints of the copy


@dataclass(frozen=True)
class Job:
    nodes: int
    ranks: int
    state_gb: float
    step_s: float
    storage_gb_per_s: float
    python_s: float  # that a snapshot takes from the training thread
    restart_s: float  # from a failure to the next step, from memory
    rival_save_s: float  # by which DCP delays training
    rival_restart_s: float  # with its read from storage

    @property
    def write_s(self) -> float:
        return self.state_gb / self.storage_gb_per_s

    def snapshot_cost(self, download_blocks: bool) -> SaveCost:
        """``download_blocks``: the worst case, in which a step waits for the whole download from its GPU."""
        rank_gb = self.state_gb / self.ranks
        parity_s = self.state_gb / self.nodes / PARITY if self.nodes > 1 else 0.0
        lost_s = self.python_s + rank_gb / FINGERPRINT + download_blocks * rank_gb / DOWNLOAD
        return SaveCost(lost_s, rank_gb / DOWNLOAD + HOST_PASSES * rank_gb / HASH + parity_s)


JOBS = {
    "ResNet-50, 4 GPUs": Job(1, 4, 0.2, 0.1, 0.5, 0.020, 40, 0.2, 160),
    "8B, 8 GPUs": Job(1, 8, 100, 3, 1, 0.086, 85, 3, 290),
    "70B, 64 GPUs": Job(8, 64, 1000, 10, 1, 0.236, 240, 5, 1340),
    "70B, 1,024 GPUs": Job(128, 1024, 1000, 10, 20, 0.236, 160, 5, 330),
}


def split_into_periods(seconds: float) -> Iterator[tuple[float, float]]:
    """Yield (age, length) of the periods between a job's decisions on its intervals."""
    age_s = 0.0
    while age_s < seconds:
        length_s = min(max(FIRST_CHECKPOINT_S, age_s / 4), seconds - age_s)
        yield age_s, length_s
        age_s += length_s


def simulate_month(job: Job, snapshot: SaveCost, mtbf_s: float, dice: random.Random) -> tuple[float, float]:
    """Return the share of a month that KeepStep loses, and the TB that it writes per day.

    Failures come at random, and make the job young again. Their cost counts with its expected value, which needs far fewer months.
    """
    checkpoint = SaveCost(snapshot.lost_s, job.write_s)
    lost_s = 0.0
    writes = 1.0  # the first checkpoint
    starts = [0.0]  # of the job, and after each failure
    node_lost_at = 0.0
    while starts[-1] < MONTH_S:
        start = starts[-1]
        recent = [at for at in starts if start - at < DAY_S][-5:]
        gap_s = (start - recent[0]) / (len(recent) - 1) if len(recent) > 1 else None
        length_s = min(dice.expovariate(1 / mtbf_s), MONTH_S - start + 1)
        for age_s, period_s in split_into_periods(length_s):
            snapshot_s = job.step_s * round_to_steps(choose_interval(snapshot, FailureRisk(job.nodes, age_s, gap_s)), job.step_s)
            snapshot_s = max(snapshot_s, snapshot.busy_s)
            checkpoint_s = job.write_s + choose_checkpoint_interval(checkpoint, FailureRisk(job.nodes, start + age_s - node_lost_at))
            from_memory_s = snapshot_s / 2 + snapshot.busy_s
            from_storage_s = checkpoint_s / 2 + 2 * job.write_s
            dead_hosts = DEAD_HOSTS if job.nodes == 1 else 0.0
            failure_s = job.restart_s + (1 - dead_hosts) * from_memory_s + dead_hosts * from_storage_s
            lost_s += period_s * (snapshot.lost_s / snapshot_s + checkpoint.lost_s / checkpoint_s + failure_s / mtbf_s)
            writes += period_s / checkpoint_s
        starts.append(start + length_s)
        if dice.random() < DEAD_HOSTS:
            node_lost_at = starts[-1]
    return lost_s / MONTH_S, writes * job.state_gb / 1000 / 30


def simulate(job: Job, rate: float, download_blocks: bool, months: int) -> tuple[float, float]:
    dice = random.Random(0)
    results = [simulate_month(job, job.snapshot_cost(download_blocks), failure_gap_s(job, rate), dice) for _ in range(months)]
    return fmean(lost for lost, _ in results), fmean(written for _, written in results)


def failure_gap_s(job: Job, rate: float) -> float:
    return 1000 * DAY_S / rate / job.nodes


def rival_loss(job: Job, rate: float) -> float:
    """Return the share of its time that the rival loses."""
    mtbf_s = failure_gap_s(job, rate)
    interval_s = max(job.write_s, young_interval(job.rival_save_s, mtbf_s))
    return job.rival_save_s / interval_s + (job.rival_restart_s + interval_s / 2 + job.write_s) / mtbf_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--months", type=int, default=200)
    parser.add_argument("--fixed-ms", type=float, default=0.6, help="what KeepStep adds to every step")
    options = parser.parse_args()
    print(
        "| job | failures a month | tuned DCP loses | KeepStep loses | ratio | fixed cost of steps | KeepStep in all | TB written a day |"
    )
    print("|---|---|---|---|---|---|---|---|")
    for name, job in JOBS.items():
        fixed = options.fixed_ms / 1000 / job.step_s
        for rate in RATES:
            (best, written), (worst, _) = (simulate(job, rate, blocks, options.months) for blocks in (False, True))
            rival = rival_loss(job, rate)
            cells = (
                f"{MONTH_S / failure_gap_s(job, rate):.1f}",
                f"{100 * rival:.3f} %",
                f"{100 * best:.3f} to {100 * worst:.3f} %",
                f"{best / rival:.2f} to {worst / rival:.2f}",
                f"{100 * fixed:.3f} %",
                f"{100 * (best + fixed):.3f} to {100 * (worst + fixed):.3f} %",
                f"{written:.2g}",
            )
            print(f"| {name} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
