"""Compares the output of killed and resumed runs with that of an uninterrupted one."""

from pathlib import Path
from typing import Any

from keepstep.snapshot.slots import list_snapshots
from tests.keepstep.warm import WarmLauncher


def final_weights(output: dict[str, str]) -> tuple[str, ...]:
    return tuple(f"{key} {rest}" for key, rest in output.items() if key.startswith("weights="))


def step_lines(output: dict[str, str]) -> dict[str, str]:
    return {key: rest for key, rest in output.items() if key.startswith("step=")}


def newest_complete_step(shm: Path, ranks: int) -> int:
    """The newest step that every rank holds whole."""
    found = [{h.step for h in list_snapshots(shm, [rank], verify=True) if h.valid} for rank in range(ranks)]
    return max(set.intersection(*found))


def training_lines(output: dict[str, str]) -> dict[str, str]:
    return {key: rest for key, rest in output.items() if key.startswith(("step=", "weights="))}


def assert_exact_resume(
    warm: WarmLauncher, shm: Path, ranks: int, steps: int, program: str, kills: dict[int, int], **variables: str
) -> Any:
    """Runs with a kill after each step of ``kills``, which says where training then goes on; asserts that all lines are those of the
    uninterrupted run, which are given."""
    command = program.replace("STEPS", str(steps))
    straight = [training_lines(output) for output in warm.run(None, ranks, command, [0] * ranks)]
    restore = None
    for kill, resumed in kills.items():
        broken = warm.run(shm, ranks, f"{command} kill:{ranks - 1}:{kill}", [-9] * ranks, restore, **variables)
        for rank in range(ranks):
            assert f"step={kill}" in broken[rank]
            assert training_lines(broken[rank]).items() <= straight[rank].items()
        assert newest_complete_step(shm, ranks) == resumed
        restore = {"step": resumed, "source": "memory", "staged": None}
    ended = warm.run(shm, ranks, command, [0] * ranks, restore, **variables)
    for rank in range(ranks):
        rest = {key: text for key, text in straight[rank].items() if not key.startswith("step=") or int(key[5:]) > resumed}
        assert training_lines(ended[rank]) == rest
    return straight
