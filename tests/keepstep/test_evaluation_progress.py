"""Each batch of a silent evaluation shows progress on the status page."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest

from tests.keepstep.group import Group

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.mark.parametrize("library", ["pytorch", "lightning", "transformers", "keras"])
def test_each_batch_of_an_evaluation_counts(shm: Path, library: str) -> None:
    group = Group(shm, 1)
    with ExitStack() as stack:
        stack.callback(group.end)
        group.start("evaluate_silently.py", library)
        counts = [int(count) for count in group.wait([0])[0]["counts="].split()]
    assert [later > earlier for earlier, later in pairwise(counts)] == [True] * 3
