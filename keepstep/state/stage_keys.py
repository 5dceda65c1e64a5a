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
_ADDRESS_NAME = re.compile(r"(.*[-_.])?(addr|address|dist.url|host|hostname|port)", re.IGNORECASE)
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
    exact_command: str = ""  # ``command`` with its dates and options. Release 0.3 saved none


def stable_words(words: Sequence[str]) -> list[str]:
    """Return the words of a command without what may differ at each start.

    It drops options such as a port or the checkpoint to resume, and puts "#" for times and ids.
    """
    return [_TIME_OR_ID.sub("#", word) for word in _drop_options(words, _CHANGING_NAME)]


def drop_addresses(words: Sequence[str]) -> list[str]:
    """Return the words of a command without the hosts and ports, which change with its nodes."""
    return _drop_options(words, _ADDRESS_NAME)


def _drop_options(words: Sequence[str], names: re.Pattern[str]) -> list[str]:
    kept = []
    expects_value = False  # the last word was a dropped option without "="
    for word in words:
        name, equals_sign, _ = word.partition("=")
        is_option = word.startswith("-")
        if (is_option or equals_sign) and names.fullmatch(name):
            expects_value = not equals_sign
            continue
        is_dropped_value = expects_value and not is_option
        if not is_dropped_value:
            kept.append(word)
        expects_value = False
    return kept


def find_stage(key: StageKey, saved: Sequence[StageKey], used: Collection[int]) -> int | None:
    """Return the index of the saved stage that ``key`` continues, or None for a new stage.

    ``used`` has the indices of the stages that this start has passed.
    """
    # An exact match counts at any index. A weaker one, as after an edit of the script, counts only
    # after the last used stage, because the script has skipped the unused ones before it.
    weaker_match = _find_weaker_match(key, saved, first=max(used, default=-1) + 1)
    for index, other in enumerate(saved):
        # ``details`` covers the whole command and the exact lines.
        if index not in used and _is_same(key, other) and key.details == other.details:
            return index
    return weaker_match


def _find_weaker_match(key: StageKey, saved: Sequence[StageKey], first: int) -> int | None:
    """Return the earliest index from ``first`` on that the strongest possible rule accepts."""
    for rule in _WEAKER_RULES:
        for index in range(first, len(saved)):
            if rule(key, saved[index]):
                return index
    return None


def guess_stage(key: StageKey, saved: Sequence[StageKey], used: Collection[int]) -> int | None:
    """Return the index of the next saved stage if only its command differs, or else None.

    That happens with ``--seed $RANDOM``, for example.
    """
    index = max(used, default=-1) + 1
    if index >= len(saved):
        return None
    other = saved[index]
    if (key.program, key.place, key.loops) != (other.program, other.place, other.loops):
        return None
    if find_differences(key.hyperparameters, other.hyperparameters):
        return None
    return index


def may_take_finished(now: StageKey, saved: StageKey) -> bool:
    """Return whether a stage may get the state of the finished one that ``find_stage`` has found.

    That state leaves nothing to train, so similar keys are not enough: the script may have skipped
    the stage that it belongs to.
    """
    if saved.exact_command:
        is_same_command = now.exact_command == saved.exact_command
    else:
        is_same_command = now.command == saved.command
    # Without a shell script, a job has only one command. Only the user can change it, on purpose.
    runs_directly = not now.shell and not saved.shell
    if now.job == saved.job:
        return is_same_command or runs_directly
    is_same_call = now.place == saved.place or (bool(now.loops) and now.loops == saved.loops)
    return is_same_call and (is_same_command or runs_directly)


def may_take_newest(now: StageKey, saved: StageKey) -> bool:
    """Return whether a stage may get the state with which another job has ended.

    A checkpoint does not say whether that training had finished. So settings may differ, but
    nothing may suggest that this is the training after it.
    """
    if may_take_finished(now, saved):
        return True
    is_other_call = now.sources == saved.sources and now.place != saved.place
    is_other_command_of_shell = bool(saved.shell) and (
        now.program != saved.program or (not now.shell and now.command != saved.command)
    )
    return not is_other_call and not is_other_command_of_shell


def has_same_origin(key: StageKey, other: StageKey) -> bool:
    """Return whether the same place in the same program has begun both stages, as in a search.

    Named stages have no place.
    """
    return bool(key.place) and (key.program, key.place) == (other.program, other.place)


def _is_same(now: StageKey, saved: StageKey) -> bool:
    """Whether both have the same command, place and loops, and no other hyperparameters."""
    if find_differences(now.hyperparameters, saved.hyperparameters):
        return False
    return (now.command, now.place, now.loops) == (saved.command, saved.place, saved.loops)


def _may_have_changed(now: StageKey, saved: StageKey) -> bool:
    """Whether the state comes from another job, or the script was edited since.

    Then commands and places may differ for the same stage.
    """
    # ``sources`` has a word "file:content", both hashed, for each source file on the call stack.
    saved_sources, present_sources = (
        dict(source.split(":") for source in key.sources.split()) for key in (saved, now)
    )
    # Outside a job, ``job`` is empty. Then we cannot tell where the state comes from.
    return (
        not now.job
        or now.job != saved.job
        or any(
            saved_sources[file] != present_sources[file]
            for file in saved_sources.keys() & present_sources.keys()
        )
    )


def _may_follow(now: StageKey, saved: StageKey) -> bool:
    """Whether a stage may continue a saved one although its command and its place differ.

    A job may start from the checkpoint of any other script. But within one shell script, another
    program is another stage.
    """
    is_same_shell_script = bool(now.job and now.shell) and now.shell == saved.shell
    if is_same_shell_script and now.program != saved.program:
        return False
    # ``loops`` is a hash of the values of the loops around the stage. Other values mean another
    # iteration, and so another stage. If one side has no loops, there is nothing to compare.
    both_have_loops = bool(now.loops and saved.loops)
    return not both_have_loops or now.loops == saved.loops


_WEAKER_RULES: tuple[Callable[[StageKey, StageKey], bool], ...] = (  # the strongest first
    _is_same,
    lambda now, saved: (
        _may_have_changed(now, saved) and (now.command, now.loops) == (saved.command, saved.loops)
    ),
    lambda now, saved: _may_have_changed(now, saved) and _may_follow(now, saved),
)
