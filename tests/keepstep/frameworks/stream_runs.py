"""Runs ``train_streams.py`` with restarts, and counts the samples that it reads."""

from pathlib import Path

from keepstep.protocol.notes import read_notes
from tests.keepstep.frameworks.exact_resume import newest_complete_step, training_lines
from tests.keepstep.warm import WarmLauncher


def reads_of_exact_restart(warm: WarmLauncher, shm: Path, folder: Path, ranks: int, args: str, kills: list[int]) -> int:
    """Assert that the kills change no batch and cause no warning. Return the reads between the first kill and the second."""
    command, reads, restore = f"train_streams.py {kills[-1] + 6} {args}", [], None
    variables = {"CWD": str(folder), "TORCHELASTIC_RUN_ID": "test", "KEEPSTEP_JOB_ID": "test"}
    (shm / "straight").mkdir()
    straight = [*map(training_lines, warm.run(shm / "straight", ranks, command, [0] * ranks, **variables))]
    for kill in [*kills, None]:
        (folder / "reads").write_text("")
        outputs = warm.run(shm, ranks, f"{command} kill:{kill}", [-9 if kill else 0] * ranks, restore, **variables)
        for found, expected in zip(map(training_lines, outputs), straight, strict=True):
            assert found == {key: expected[key] for key in (*found, f"step={kill}" if kill else "weights=")}
        reads.append((folder / "reads").stat().st_size)
        restore = {"step": newest_complete_step(shm, ranks), "source": "memory", "staged": None}
    assert not read_notes(shm, ())
    return reads[1]
