"""The Trainer's log history comes back whole, and a long one adds little text to a snapshot."""

from pathlib import Path

import pytest

from keepstep.integrations.transformers.trainer_loop import BLOCK_ENTRIES, LogHistoryEncoder, decode_log_history
from tests.keepstep.local_runs import plain_run, resumed_run

ENTRIES = [{"step": step, "loss": 1 / step} for step in range(1, 5 * BLOCK_ENTRIES)]


@pytest.mark.parametrize("count", [0, 3, len(ENTRIES)])
def test_a_snapshot_gives_every_entry_back(shm: Path, count: int) -> None:
    run = plain_run(shm)
    run.restore(trainer=LogHistoryEncoder().encode(ENTRIES[:count]))
    run.step()
    assert decode_log_history(resumed_run(shm, 1).restore(trainer={}).trainer) == ENTRIES[:count]


def test_the_text_of_a_growing_history_stays_short() -> None:
    encoder = LogHistoryEncoder()
    states = [encoder.encode(ENTRIES[:count]) for count in range(0, len(ENTRIES), 7)]
    assert max(state["history"].count("\n") for state in states) < 2 * BLOCK_ENTRIES
    assert decode_log_history(encoder.encode(ENTRIES)) == ENTRIES


def test_a_repeated_step_with_other_times_gives_the_same_array() -> None:
    """The verification of a resume compares arrays bit for bit, so the newest entry must stay in the text."""
    count_that_starts_the_array = 2 * BLOCK_ENTRIES
    earlier = ENTRIES[: count_that_starts_the_array - 1]
    first = LogHistoryEncoder().encode([*earlier, {"eval_runtime": 1.5}])
    repeated = LogHistoryEncoder().encode([*earlier, {"eval_runtime": 2.25}])
    assert first["older_history"].tobytes() == repeated["older_history"].tobytes()
