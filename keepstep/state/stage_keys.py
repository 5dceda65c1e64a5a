"""Recognizes a stage after a restart. PURE.

The order of the stages is not enough, because scripts skip those whose output exists. So a stage is
known by the command of its process, the place that calls ``run.restore``, and the values of the
loops around that place. A trainer adds its hyperparameters. Order only decides between equal keys.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from keepstep.state.stage_hyperparameters import find_differences

# Options and variables that a shell script fills in differently after a restart. They say where a
# stage runs, not what it trains.
_CHANGING_NAME = re.compile(
    r"(.*[-_.])?(n?nodes?|(?<!lora.)rank|world|master|addr|address|url|host|hostname|port|devices|resume|restarts?|attempt|wandb)([-_.].*)?",
    re.IGNORECASE,
)
# Checkpoints store hashes of what this pattern leaves, so it must not change. That is why the
# trackers have their own, wider one.
_TIME_OR_ID = re.compile(
    r"\d{4}-?\d\d-?\d\d[\d:_T-]*|\d{10}|\b[0-9a-f]{8}-[0-9a-f-]{27}|\S*/tmp\.\w+"
)


@dataclass(frozen=True)
class StageKey:
    """Identifies a stage across restarts.

    All values except ``job`` are hashes, because a command may contain secrets. Empty means that
    there is none.
    """

    job: str
    command: str = ""  # with the variables that a shell script has set; see ``stable_words``
    place: str = ""
    loops: str = ""
    details: str = ""  # the whole command and the exact lines; a restart may change them
    program: str = ""  # the command up to its first option or number
    shell: str = ""  # the job's command, if that has started this process
    sources: str = ""  # "file:content" for each file on the way to the place, separated by spaces
    hyperparameters: str = ""  # see ``HyperparameterHashes.hashes``


def stable_words(words: Sequence[str]) -> list[str]:
    """Return the words of a command without those that may differ at each start, such as ports,
    times and the checkpoint to resume.
    """
    kept = []
    is_value = False
    for word in words:
        name, has_value, _ = word.partition("=")
        is_option = word.startswith("-")
        if (is_option or has_value) and _CHANGING_NAME.fullmatch(name):
            is_value = not has_value
            continue
        if is_option or not is_value:
            kept.append(_TIME_OR_ID.sub("#", word))
        is_value = False
    return kept


def find_stage(key: StageKey, saved: Sequence[StageKey], used: Collection[int]) -> int | None:
    """Return the index of the saved stage that ``key`` continues, or None for a new stage.

    ``used``: stages that this start has passed.
    """
    equal = (
        index
        for index, other in enumerate(saved)
        if index not in used and _is_same(key, other) and key.details == other.details
    )
    later = range(max(used, default=-1) + 1, len(saved))  # the script has skipped those before
    return next(
        equal,
        next((index for fits in _WEAKER_RULES for index in later if fits(key, saved[index])), None),
    )


def guess_stage(key: StageKey, saved: Sequence[StageKey], used: Collection[int]) -> int | None:
    """Return the index of the next saved stage if only its command differs, as with
    ``--seed $RANDOM``.

    Else return None.
    """
    index = max(used, default=-1) + 1
    fits = index < len(saved) and (key.program, key.place, key.loops) == (
        saved[index].program,
        saved[index].place,
        saved[index].loops,
    )
    return (
        index
        if fits and not find_differences(key.hyperparameters, saved[index].hyperparameters)
        else None
    )


def has_same_origin(key: StageKey, other: StageKey) -> bool:
    """Return whether the same place in the same program has begun both stages, as in a search.

    Named stages have no place.
    """
    return bool(key.place) and (key.program, key.place) == (other.program, other.place)


def _is_same(now: StageKey, saved: StageKey) -> bool:
    if find_differences(now.hyperparameters, saved.hyperparameters):
        return False
    return (now.command, now.place, now.loops) == (saved.command, saved.place, saved.loops)


def _may_have_changed(now: StageKey, saved: StageKey) -> bool:
    """Whether the state comes from another job, or the script was edited since.

    Then commands and places may differ for the same stage.
    """
    before, after = (
        dict(source.split(":") for source in key.sources.split()) for key in (saved, now)
    )
    return (
        not now.job
        or now.job != saved.job
        or any(before[file] != after[file] for file in before.keys() & after.keys())
    )


def _may_follow(now: StageKey, saved: StageKey) -> bool:
    """A job may start from the checkpoint of any other script.

    But within one shell script, another program is another stage.
    """
    other_program = (
        now.program != saved.program and bool(now.job and now.shell) and now.shell == saved.shell
    )
    return not other_program and (now.loops == saved.loops or not (now.loops and saved.loops))


_WEAKER_RULES: tuple[Callable[[StageKey, StageKey], bool], ...] = (  # the strongest first
    _is_same,
    lambda now, saved: (
        _may_have_changed(now, saved) and (now.command, now.loops) == (saved.command, saved.loops)
    ),
    lambda now, saved: _may_have_changed(now, saved) and _may_follow(now, saved),
)
