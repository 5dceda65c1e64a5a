"""A rank measures what its snapshots cost, and takes fewer if they cost more."""

import os
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from keepstep.protocol.node_files import NodeFiles, RoundFiles, RoundVerdict
from keepstep.snapshot.slots import list_snapshots
from tests.keepstep.local_runs import plain_run

STEP_S = 1.0


@dataclass
class Clock:
    now: float = 0.0


@dataclass
class SlowPart:
    clock: Clock
    save_s: float

    def state_dict(self) -> dict[str, int]:
        self.clock.now += self.save_s
        return {"value": 1}

    def load_state_dict(self, state: dict[str, int]) -> None:
        raise AssertionError("nothing was saved before")


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(time, "perf_counter", lambda: clock.now)
    return clock


def count_steps_between_snapshots(shm: Path, part: SlowPart, variables: dict[str, str], parity_s: float = 0.0) -> int:
    """Train, and return the last gap. With ``parity_s``, a round makes each snapshot safe after that time."""
    run = plain_run(shm, KEEPSTEP_SNAPSHOT_EVERY="auto", **variables)
    run.restore(part=part)
    saved_steps = []
    for step in range(1, 131):
        part.clock.now += STEP_S
        run.step()
        if step in (snapshot.step for snapshot in list_snapshots(shm, [0], verify=False)):
            saved_steps.append(step)
            if parity_s:
                RoundFiles(shm).publish(RoundVerdict(safe=step, agreed=step, next=step + 1))
                os.utime(NodeFiles(shm).verdict(), (0, time.time() + parity_s))
    return saved_steps[-1] - saved_steps[-2]


@pytest.mark.parametrize(
    ("save_s", "variables", "steps_between"),
    [
        pytest.param(0.0, {}, 1, id="free snapshots"),
        pytest.param(0.01, {}, 8, id="cheap snapshots"),
        pytest.param(0.16, {}, 32, id="expensive snapshots"),
        pytest.param(0.16, {"KEEPSTEP_FAILURE_GAP_S": "50"}, 4, id="frequent failures"),
    ],
)
def test_the_interval_follows_the_measured_cost_and_the_failures(
    shm: Path, clock: Clock, save_s: float, variables: dict[str, str], steps_between: int
) -> None:
    assert count_steps_between_snapshots(shm, SlowPart(clock, save_s), variables) == steps_between


def test_parity_that_ends_within_a_step_runs_a_tenth_of_the_time(shm: Path, clock: Clock) -> None:
    assert count_steps_between_snapshots(shm, SlowPart(clock, save_s=0.0), {}, parity_s=0.8) == 8
