"""A job that fails keeps its newest state, and a state that NaN has ruined is marked."""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from keepstep.state.tree import LeafSpec
from tests.workers.local_agents import led_spec
from tests.workers.local_group import coordinated
from workers.checkpoint.writer import nan_bytes
from workers.contract.messages import GroupReport, Outcome
from workers.policy.model.states import Ended

TYPO = """
import numpy as np
import keepstep
run = keepstep.start()
state = run.restore(state={"w": np.zeros(5000), "scores": np.full(10, np.nan)}).state
while True:
    if run.steps == 13:
        raise KeyError("lable")
    state = state | {"w": state["w"] + 1}
    run.step(state=state, best=float("inf"))
"""


@pytest.mark.slow
def test_an_error_in_the_script_leaves_a_checkpoint_of_the_last_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the infinite metric nor the small array of NaN says anything about the weights."""

    async def run() -> GroupReport:
        async with coordinated(led_spec(tmp_path), monkeypatch, TYPO) as group:
            await group.until(lambda: isinstance(group.coordinator.group.state, Ended))
            return await group.coordinator.report()

    report = asyncio.run(run())
    (checkpoint,) = report.checkpoints
    assert (report.outcome, report.reason, report.unsaved) == (Outcome.FAILED, "UserError", None)
    assert (checkpoint.step, checkpoint.ruined) == (13, False)
    (weights,) = (array for file in Path(checkpoint.url).glob("*.safetensors") for array in load_file(file).values() if array.size == 5000)
    np.testing.assert_array_equal(weights, np.full(5000, 13.0))


@pytest.mark.parametrize("dtype", ["float64", "float32", "float16", "bfloat16"])
@pytest.mark.parametrize(("value", "found"), [(np.nan, True), (-np.nan, True), (np.inf, False), (-np.inf, False), (-1.5, False)])
def test_only_nan_counts_in_every_float_type(dtype: str, value: float, found: bool) -> None:
    """Attention masks are full of -inf."""
    values = np.array([0, value, 1], "float32")
    data = (values.view("<u2")[1::2] if dtype == "bfloat16" else values.astype(dtype)).tobytes()
    assert nan_bytes([LeafSpec("w", "torch", dtype, (3,), len(data))], {"w": memoryview(data)}) == len(data) * found
