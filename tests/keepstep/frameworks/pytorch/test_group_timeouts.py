"""In a job, its limits end a wait in a collective, unless the user has chosen a timeout."""

from pathlib import Path

import pytest

from tests.accelerators.devices import PROGRAMS
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow

NEVER = "7 days, 0:00:00"


@pytest.mark.parametrize(("creator", "timeout"), [("keepstep", NEVER), ("script", NEVER), ("impatient", "0:30:00")])
def test_only_timeouts_that_the_user_chose_come_before_the_limits(warm: WarmLauncher, shm: Path, creator: str, timeout: str) -> None:
    (rank,) = warm.run(shm, 1, f"{PROGRAMS}/show_group.py {creator}", [0])
    assert (rank["default="], rank.get("early=", NEVER), rank["late="], rank["chosen="]) == (timeout, NEVER, NEVER, "0:10:00")


def test_outside_of_a_job_groups_keep_their_timeouts(warm: WarmLauncher, tmp_path: Path) -> None:
    rank = warm.alone(f"{PROGRAMS}/show_group.py keepstep", tmp_path)
    assert rank["default="] == rank["late="] == "0:30:00"
