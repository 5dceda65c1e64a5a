"""Each batch of a silent evaluation shows progress on the status page."""

from itertools import pairwise
from pathlib import Path

import pytest

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize(
    ("library", "launcher"),
    [("pytorch", "warm"), ("lightning", "warm_trainers"), ("transformers", "warm_trainers"), ("keras", "warm_tensorflow")],
)
def test_each_batch_of_an_evaluation_counts(request: pytest.FixtureRequest, shm: Path, library: str, launcher: str) -> None:
    (output,) = request.getfixturevalue(launcher).run(shm, 1, f"evaluate_silently.py {library}", [0], CWD=str(shm))
    counts = [int(count) for count in output["counts="].split()]
    assert [later > earlier for earlier, later in pairwise(counts)] == [True] * 3
