"""Neither a slow answer nor the server's own wrong clock makes a node's clock look wrong."""

import pytest

from orchestrator.cluster.driver.monitors import common_offset
from workers.health.admission import min_clock_offset


@pytest.mark.parametrize(("node_time", "received_at", "offset"), [(101, 102, 0), (190, 200, 0), (161, 102, 59), (41, 102, -59)])
def test_only_a_node_time_outside_the_round_trip_counts_as_an_offset(node_time: float, received_at: float, offset: float) -> None:
    assert min_clock_offset(100, node_time, received_at) == offset


@pytest.mark.parametrize(("offsets", "common"), [([], 0), ([60], 0), ([0, 60], 0), ([60, 60], 60), ([0, 0, 60], 0)])
def test_the_majority_has_the_right_time(offsets: list[float], common: float) -> None:
    assert common_offset(offsets) == common
