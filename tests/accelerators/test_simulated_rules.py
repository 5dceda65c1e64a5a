"""The simulated device enforces each of its rules. Otherwise, the tests that run on it would prove nothing."""

from __future__ import annotations

import pytest

from tests.accelerators.devices import PROGRAMS
from tests.keepstep.warm import Warm

pytestmark = pytest.mark.exhaustive

RULES = (
    *("separate_memory", "race_check", "late_pinned_copy", "own_random_state"),
    *("poisoned_fork", "device_count", "collectives_refuse_cpu_tensors", "wait_counter"),
)


@pytest.mark.parametrize("rule", RULES)
def test_the_device_enforces(simulated: Warm, rule: str) -> None:
    simulated.run(None, 1, f"{PROGRAMS}/device_rules.py {rule}", [0])
