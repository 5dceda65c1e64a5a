"""The arguments by which a stage or a tracker's run is recognized after a restart."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Sequence

# Holds the arguments that ``restart.resume`` has added to the job's command, as JSON.
RESUME_VARIABLE = "KEEPSTEP_RESUME_ARGUMENTS"
# Options and variables that a shell script fills in differently after a restart.
_CHANGING_NAME = re.compile(
    r"(.*[-_.])?(n?nodes?|(?<!lora.)rank|world|master|addr|address|url|host|hostname|port|devices|resume|restarts?|attempt|wandb)([-_.].*)?",
    re.IGNORECASE,
)
_TIME_OR_ID = re.compile(
    r"\d{4}-?\d\d-?\d\d[\d:_T-]*|\d{10}|\b[0-9a-f]{8}-[0-9a-f-]{27}|\S*/tmp\.\w+"
)


def read_arguments() -> list[str]:
    """Return this interpreter's arguments, without those that ``restart.resume`` has added.

    Only their last occurrence is removed, because KeepStep appends them.
    """
    words = sys.orig_argv[1:]
    added = json.loads(os.environ.get(RESUME_VARIABLE, "[]"))
    for start in reversed(range(len(words))):
        end = start + len(added)
        if words[start:end] == added:
            return words[:start] + words[end:]
    return words


def stable_words(words: Sequence[str]) -> list[str]:
    """Return the words of a command without what may differ between starts or nodes.

    It drops options such as a port or the checkpoint to resume, and puts "#" for times and ids.
    Two different trainings may get the same result, so never choose a saved state by it.
    """
    kept = []
    expects_value = False  # the last word was a dropped option without "="
    for word in words:
        name, equals_sign, _ = word.partition("=")
        is_option = word.startswith("-")
        if (is_option or equals_sign) and _CHANGING_NAME.fullmatch(name):
            expects_value = not equals_sign
            continue
        is_dropped_value = expects_value and not is_option
        if not is_dropped_value:
            kept.append(_TIME_OR_ID.sub("#", word))
        expects_value = False
    return kept
