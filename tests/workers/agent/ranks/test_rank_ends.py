"""How the user's ``Run`` handles the end of a rank, under a real launcher."""

from pathlib import Path

import pytest

from keepstep.frameworks.registry import ABORTED_BY_JAX
from keepstep.snapshot.slots import list_snapshots
from keepstep.system.accelerators.error_texts import ABORTED_BY_GLOO
from tests.workers.local_ranks import ranked
from workers.policy.diagnosis.verdict import is_secondary_failure

ENDS = """
import sys
import numpy as np
import keepstep

run = keepstep.start("plain")
run.restore(state=np.zeros(3))
for _ in range(3):
    run.step()
{end}
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("end", "code", "steps"),
    [
        ("", 0, {2, 3}),
        ("sys.exit(3)", 3, {2}),
        ("sys.exit('bad')", 1, {2}),
        ("sys.excepthook = lambda *_: None; raise ValueError", 1, {2}),
        ("import os; sys.exit(5) if os.fork() == 0 else os.wait()", 0, {2, 3}),
    ],
)
async def test_only_a_good_end_keeps_the_last_step(tmp_path: Path, end: str, code: int, steps: set[int]) -> None:
    async with ranked(tmp_path, ENDS.format(end=end), snapshot_every_steps=2) as one:
        (report,) = await one.all_ended()
        assert {holding.step for holding in list_snapshots(one.shm, [0], verify=True)} == steps, one.log(0)
        assert report.exit_code == code


async def test_a_long_stack_does_not_hide_that_a_lost_peer_aborted_the_rank(tmp_path: Path) -> None:
    lines = (ABORTED_BY_GLOO, ABORTED_BY_JAX, "a bug")
    script = f"import os\nprint({lines}[int(os.environ['RANK'])], *range(500), sep='\\n', flush=True)\nos.abort()"
    async with ranked(tmp_path, script, len(lines)) as one:
        assert [is_secondary_failure(report) for report in await one.all_ended()] == [True, True, False]
