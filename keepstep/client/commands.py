"""Turns a `command` that is one string into program and arguments. PURE.

A string is split as a shell would split it, so that `python train.py` keeps its warm start. Only one that needs a shell gets one.
"""

from __future__ import annotations

import re
import shlex

SHELL = ("bash", "-eo", "pipefail", "-c")  # otherwise `python train.py | tee log` would succeed after a crash
_QUOTED = re.compile(r"""'[^']*'|"(?:[^"\\$`]|\\["\\])*+"|\\.""", re.DOTALL)  # without anything that a shell expands
_SYNTAX = re.compile(r"[|&;<>()$`*?{\n\r\\]|(?:^|\s)#|(?:^|[\s=])~|^\w+=|^(?:[.!]|cd|eval|exec|exit|source|time)(?:\s|$)")


def words(text: str) -> list[str]:
    """Return program and arguments. Raises ValueError if a quote is not closed."""
    joined = _QUOTED.sub(lambda found: "" if found[0] == "\\\n" else found[0], text.lstrip().rstrip("\n"))
    if _SYNTAX.search(_QUOTED.sub("-", joined)):
        return [*SHELL, text]
    try:
        return shlex.split(joined)
    except ValueError:
        raise ValueError("has a quote that is not closed; close it, or write the command as a list") from None
