"""Decides which saved state a stage gets. PURE.

A stage is one of a job's trainings. Their order does not identify them, because scripts skip those
whose output exists.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

_WORDS = {
    "command": "its name, command or variables",
    "place": "the code that calls it",
    "loops": "its loop values",
    "hyperparameters": "its hyperparameters",
}


@dataclass(frozen=True)
class StageKey:
    """Identifies a stage across restarts. The texts are hashes, because a command may hold secrets.

    A named stage has its name as ``command``, and no place. ``job`` and ``script`` describe the
    stage, but are no part of its identity.
    """

    command: str = ""  # with the variables that a shell script has set
    place: str = ""  # the statements that have led to ``run.restore``
    loops: str = ""  # the values of the loops around that place
    hyperparameters: str = ""  # of a trainer
    repeat: int = 0  # how many earlier stages of this start agree in all of the above
    job: str = field(default="", compare=False)
    # The command up to its first option. Empty unless it is the job's own command.
    script: str = field(default="", compare=False)

    def after(self, earlier: Collection[StageKey]) -> StageKey:
        """Return the key that this stage gets if the ``earlier`` ones have begun before it."""
        return replace(self, repeat=sum(replace(key, repeat=0) == self for key in earlier))


class StageSummary(NamedTuple):
    """A saved stage without its state."""

    key: StageKey
    steps: int
    is_finished: bool
    # False if a training without snapshots has run before it, or at the same time.
    was_first: bool = True


def find_saved_stage(
    key: StageKey, saved: Sequence[StageSummary], is_first: bool, is_retry: bool
) -> int | None:
    """Return the index of the saved stage that ``key`` continues, or None if there is none.

    ``is_first``: no other stage has begun in this start. ``is_retry`` says whether a state of
    another job comes from a retry, or from ``start_from``.
    """
    for index, stage in enumerate(saved):
        if stage.key == key:
            return index
    if is_first and len(saved) == 1 and _continues_only_stage(key, saved[0], is_retry):
        return 0
    return None


def _continues_only_stage(key: StageKey, only: StageSummary, is_retry: bool) -> bool:
    """Whether a job's first stage gets the only saved state, although its key differs."""
    is_other_job = key.job != only.key.job
    if is_other_job and not is_retry:
        return True
    is_other_iteration = key.loops and only.key.loops and key.loops != only.key.loops
    has_other_name = not key.place and not only.key.place
    if is_other_iteration or has_other_name or not only.was_first:
        return False
    return is_retry_of_script(key, only.key) or not only.is_finished


def is_retry_of_script(key: StageKey, saved: StageKey) -> bool:
    """Return whether another job runs the same script directly, with other options or settings."""
    is_same_script = bool(key.script) and key.script == saved.script
    is_other_call = key.command == saved.command and key.place != saved.place
    return key.job != saved.job and is_same_script and not is_other_call


def name_differences(key: StageKey, other: StageKey) -> str:
    """Return in what two stages differ, such as "its loop values and its hyperparameters"."""
    names = [words for name, words in _WORDS.items() if getattr(key, name) != getattr(other, name)]
    return " and ".join(names) or "its order"
