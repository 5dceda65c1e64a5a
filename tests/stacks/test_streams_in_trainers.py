"""The trainers resume each kind of data exactly. They seek where that is exact, and read the epoch again elsewhere."""

from pathlib import Path

import pytest

from tests.keepstep.frameworks.stream_runs import reads_of_exact_restart
from tests.keepstep.warm import WarmLauncher


@pytest.mark.parametrize(
    ("args", "ranks", "kills", "seeks"),
    [
        ("transformers datasets noise", 2, [22, 24], True),
        ("transformers datasets workers", 1, [45, 47, 60], True),
        ("transformers datasets even", 2, [21, 23], True),
        ("transformers datasets shuffled", 2, [22, 24], True),
        ("transformers datasets unique", 1, [41, 43], False),
        ("transformers datasets workers noise", 1, [45, 47], False),
        ("lightning datasets stateful workers", 1, [45, 47], True),
        ("lightning datasets stateful shuffled", 1, [45, 47], True),
        ("accelerate datasets workers shuffled", 1, [45, 47, 60], True),
        ("lightning stateful workers noise", 1, [45, 47, 60], True),
        ("lightning stateful stream noise", 1, [45, 51, 53], True),
        ("accelerate datasets", 1, [45, 51], True),
        ("accelerate stateful workers", 2, [22, 24, 30], False),
    ],
)
def test_a_restart_gives_the_same_batches_and_seeks_where_it_can(
    warm_trainers: WarmLauncher, shm: Path, tmp_path: Path, args: str, ranks: int, kills: list[int], seeks: bool
) -> None:
    reads = reads_of_exact_restart(warm_trainers, shm, tmp_path, ranks, args, kills)
    assert reads < 400 if seeks else reads > 500


def test_trl_packs_only_the_last_rows_again(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    """TRL packs 1,000 rows at once. The kills come in the sixth thousand."""
    assert reads_of_exact_restart(warm_trainers, shm, tmp_path, 1, "trl datasets", [57, 59]) < 3500
