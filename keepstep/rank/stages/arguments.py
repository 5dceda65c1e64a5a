"""The arguments by which a stage or a tracker's run is recognized after a restart."""

from __future__ import annotations

import json
import os
import sys

# Holds the arguments that ``restart.resume`` has added to the job's command, as JSON.
RESUME_VARIABLE = "KEEPSTEP_RESUME_ARGUMENTS"


def read_arguments() -> list[str]:
    """Return this interpreter's arguments, without those that KeepStep has added."""
    return remove_added_arguments(sys.orig_argv[1:])


def remove_added_arguments(words: list[str]) -> list[str]:
    """Return a command line without the arguments that KeepStep has added for a restart.

    They come from the job's ``restart.resume``, and would make the command differ from that of the
    first start. Only their last occurrence is removed, because KeepStep appends them.
    """
    added = json.loads(os.environ.get(RESUME_VARIABLE, "[]"))
    for start in reversed(range(len(words))):
        end = start + len(added)
        if words[start:end] == added:
            return words[:start] + words[end:]
    return words
