"""Which entries of a flight recorder mean that a rank waits."""

from typing import Any

import pytest

from keepstep.frameworks.pytorch.flight_recorder import summarize_dumps

ENTRY = {
    "profiling_name": "nccl:all_reduce", "process_group": ["0", "default_pg"], "pg_id": 0, "thread_id": "main", "is_p2p": False,
    "state": "scheduled", "retired": False, "input_sizes": [[2, 3]], "output_sizes": [[2, 3], [4]],
}  # fmt: skip


@pytest.mark.parametrize(
    ("entries", "completed", "pending", "entered"),
    [
        pytest.param([{"retired": True}, {}, {}], "1", 2, 3, id="the oldest that has not ended"),
        pytest.param([{}, {"state": "completed"}], "1", None, 2, id="a part of a coalesced collective never retires"),
        pytest.param([{}], "3", None, 1, id="a collective that was captured into a graph"),
        pytest.param([{"retired": True}, {"is_p2p": True}], "1", None, 1, id="a point-to-point receive that was posted early"),
        pytest.param([{"thread_id": "saver"}], "0", None, 1, id="a background thread waits"),
    ],
)
def test_a_rank_waits_in_its_oldest_collective(entries: list[dict[str, Any]], completed: str, pending: int | None, entered: int) -> None:
    numbered = [ENTRY | {"collective_seq_id": number, "time_created_ns": number} | one for number, one in enumerate(entries, 1)]
    dump = {"entries": numbered, "pg_status": {"0": {"last_enqueued_collective": "3", "last_completed_collective": completed}}}
    described = pending and {"name": "all_reduce", "group": "nccl group 0", "number": pending, "started": False, "elements": 10}
    assert summarize_dumps([{}, dump], {"saver"}) == {"entered": {"nccl group 0": entered}, "pending": described}
