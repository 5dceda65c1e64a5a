"""Recognizes a stage after a restart. PURE.

The order of the stages is not enough, because scripts skip those whose output exists. So a stage is known by the command of its process,
the place that calls ``run.restore``, and the values of the loops around that place. Order only decides between equal keys.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

# Options that a shell script fills in differently after a restart. They say where a stage runs and writes, not what it trains.
_CHANGING_OPTION = re.compile(
    r"--?(.*[-_.])?(n?nodes?|(?<!lora.)rank|world|master|addr|address|url|host|port|resume|restarts?|attempt|ckpt|checkpoint"
    r"|out|output|outdir|log|logdir|logging|tmp|save|run|id|wandb)([-_.].*)?"
)
_TIME_OR_ID = re.compile(r"(?<![\d.])\d[\d:_T-]{4,}\d|\b[0-9a-f]{8}[0-9a-f-]*")


@dataclass(frozen=True)
class StageKey:
    """All values except ``job`` are hashes, because a command may contain secrets. An empty ``loops`` means that there are none."""

    job: str
    command: str = ""  # see ``stable_words``
    place: str = ""
    loops: str = ""
    details: str = ""  # the whole command and the variables that a shell script has set; a restart may change them
    sources: str = ""  # "file:content" for each file on the way to the place, separated by spaces


def stable_words(argv: Sequence[str]) -> list[str]:
    """Return the words of a command without those that may differ at each start, such as ports, times and the checkpoint to resume."""
    kept, is_value = [], False
    for word in argv:
        name, has_value, _ = word.partition("=")
        if _CHANGING_OPTION.fullmatch(name if name.startswith("-") or not has_value else f"--{name}"):
            is_value = not has_value
            continue
        if not is_value or word.startswith("-"):
            kept.append(_TIME_OR_ID.sub("#", word))
        is_value = False
    return kept


def find_stage(key: StageKey, saved: Sequence[StageKey], used: Collection[int]) -> int | None:
    """Return the index of the saved stage that ``key`` continues, or None for a new stage. ``used``: stages that this start has passed."""
    free = [index for index in range(len(saved)) if index not in used]
    return next((index for fits in _RULES for index in free if fits(key, saved[index])), None)


def _may_have_changed(now: StageKey, saved: StageKey) -> bool:
    """Whether the state comes from another job, or the script was edited since. Then commands and places may differ for the same stage."""
    before, after = (dict(source.split(":") for source in key.sources.split()) for key in (saved, now))
    return not now.job or now.job != saved.job or any(before[file] != after[file] for file in before.keys() & after.keys())


def _is_same(now: StageKey, saved: StageKey) -> bool:
    return (now.command, now.place, now.loops) == (saved.command, saved.place, saved.loops)


_RULES: tuple[Callable[[StageKey, StageKey], bool], ...] = (  # the strongest first
    lambda now, saved: _is_same(now, saved) and now.details == saved.details,
    _is_same,
    lambda now, saved: _may_have_changed(now, saved) and (now.command, now.loops) == (saved.command, saved.loops),
    lambda now, saved: _may_have_changed(now, saved) and (now.loops == saved.loops or not (now.loops and saved.loops)),
)
