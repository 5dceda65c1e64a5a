"""The times in a node's reports are converted to the coordinator's clock."""

from tests.workers.make import NOW, rank, status
from workers.policy.model.observation import ClockOffset, shift_to_local_clock


def test_all_times_of_a_node_whose_clock_is_ahead_move_back() -> None:
    theirs = NOW + 300
    sent = status(0, rank(0, restored_at=theirs - 9), at=theirs)
    offset = ClockOffset()
    offset.add_sample(sent, NOW)

    (report,) = shift_to_local_clock(sent, offset.seconds).ranks

    assert (report.restored_at, report.ended_at) == (NOW - 9, None)
