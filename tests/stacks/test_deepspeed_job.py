"""A DeepSpeed job on a real cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.conftest import running
from tests.cluster.held_jobs import assert_survives_a_lost_rank_and_node

pytestmark = [pytest.mark.cluster, pytest.mark.promise]


def test_it_survives_the_loss_of_a_rank_and_a_node(tmp_path: Path) -> None:
    with running(tmp_path / "state", nodes=3) as server:
        assert_survives_a_lost_rank_and_node(server, "with_deepspeed.py", tmp_path, DS_ACCELERATOR="cpu", TORCHDYNAMO_DISABLE="1")
