"""The arguments by which a stage or a tracker's run is recognized after a restart."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from collections.abc import Sequence

# Holds the arguments that ``restart.resume`` has added to the job's command, as JSON.
RESUME_VARIABLE = "KEEPSTEP_RESUME_ARGUMENTS"
# Options and variables that a shell script fills in differently after a restart.
_CHANGING_NAME = re.compile(
    r"(.*[-_.])?(n?nodes?|(local|machine).rank|world|master|addr|address|url|host|hostname|port|devices|resume|restarts?|attempt|wandb)([-_.].*)?",
    re.IGNORECASE,
)
_MONTHS = "Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec"
_DATE = r"20\d\d[-_/]?[01]\d[-_/]?[0-3]\d"
_CLOCK = r"[-_T ]+\d\d(?:[-_:]?\d\d){1,2}"
_DATE_OR_TIME = re.compile(rf"(?<![\d.])({_DATE}(?:{_CLOCK})?|[12]\d{{9}})(?:\.\d+)?(?!\d)")
# This does not match a date alone, because it often names the data.
_TIME_OR_ID = re.compile(
    rf"""[0-9a-f]{{8}}-[0-9a-f-]{{27}} | \S*/tmp\.\w+
    | (?<![\d.])(?: {_DATE}{_CLOCK} | [12]\d{{9}} | \d\d(?:[-_:]\d\d){{2,}} | \d\d:\d\d )(?!\d)
    | (?:{_MONTHS})[-_ ]?\d[-_:\d]*
    | (?<![^\W_])(?<!\d\.)(?!{_DATE}(?![^\W_]))
      (?: [0-9a-f]{{8,}} | (?=\d*[a-f])[0-9a-f]{{6,7}} )(?![^\W_])""",
    re.VERBOSE,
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


def mask_recent_times(word: str, since: float, with_dates: bool = False) -> str:
    """Put "#" for each time between the Unix time ``since`` and now, in this time zone or in UTC.

    ``with_dates``: also for such a date without a time of day.
    """
    moments = (since - 1, time.time())
    spans = [[str(int(moment)) for moment in moments]] + [
        [time.strftime("%Y%m%d%H%M%S", convert(moment)) for moment in moments]
        for convert in (time.localtime, time.gmtime)
    ]

    def mask(match: re.Match[str]) -> str:
        digits = re.sub(r"\D", "", match[1])
        is_recent = any(first[: len(digits)] <= digits <= last for first, last in spans)
        return "#" if is_recent and (with_dates or len(digits) > len("20270131")) else match[0]

    return _DATE_OR_TIME.sub(mask, word)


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
            # Merge neighboring marks, and drop fractions of a second.
            kept.append(re.sub(r"#(?:\.\d+|[-_.: ]*#)*", "#", _TIME_OR_ID.sub("#", word)))
        expects_value = False
    return kept
