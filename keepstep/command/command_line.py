"""Turns a `command` that is one string into program and arguments, and finds the Python program in
them.

PURE. A string is split as a shell would split it, so that `python train.py` keeps its warm start.
Only one that needs a shell gets one.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Sequence

from keepstep.command.program import PythonProgram, parse_python
from keepstep.compat import POSSESSIVE

# Otherwise `python train.py | tee log` would succeed after a crash.
SHELL = ("bash", "-eo", "pipefail", "-c")
_INTERPRETER = re.compile(r"python(3(\.\d+)?)?")
# Without anything that a shell expands.
_QUOTED = re.compile(rf"""'[^']*'|"(?:[^"\\$`]|\\["\\])*{POSSESSIVE}"|\\.""", re.DOTALL)
_SYNTAX = re.compile(
    r"[|&;<>()$`*?{\n\r\\]|(?:^|\s)#|(?:^|[\s=])~|^\w+=|^(?:[.!]|cd|eval|exec|exit|source|time)(?:\s|$)"
)


def split_command(text: str) -> list[str]:
    """Return program and arguments. Raises ValueError if a quote is not closed."""
    joined = _QUOTED.sub(
        lambda found: "" if found[0] == "\\\n" else found[0], text.lstrip().rstrip("\n")
    )
    if _SYNTAX.search(_QUOTED.sub("-", joined)):
        return [*SHELL, text]
    try:
        return shlex.split(joined)
    except ValueError:
        raise ValueError(
            "has a quote that is not closed; close it, or write the command as a list"
        ) from None


def add_arguments(command: Sequence[str], arguments: Sequence[str]) -> list[str]:
    """Return the command with more arguments for its program.

    Raises ValueError if it is a line of shell that has no place for them.
    """
    position = _find_shell_line(command)
    if position is None or not arguments:
        return [*command, *arguments]
    line = command[position]
    rest = command[position + 1 :] or command[:1]  # the first word after the line is $0
    if re.search(r"\$\{?[@*]", line):
        return [*command[:position], line, *rest, *arguments]
    if re.search(r"[|;\n]|(?<![<>])&|\s#", _QUOTED.sub("-", line.strip())):
        raise ValueError(
            "need a place in a command with several parts; "
            'write "$@" there, as in python train.py "$@" | tee log'
        )
    return [*command[:position], f"{line.rstrip()} {shlex.join(arguments)}", *rest]


def _find_shell_line(command: Sequence[str]) -> int | None:
    """Return the position of LINE in `bash -c LINE`."""
    if posixpath.basename(command[0]) not in ("bash", "sh", "dash", "zsh"):
        return None
    for position, word in enumerate(command[1:-1], start=1):
        if re.fullmatch(r"-[a-z]*c[a-z]*", word):
            return position + 1
        # A script, not the value of -o.
        if not word.startswith("-") and not command[position - 1].endswith("o"):
            break
    return None


def is_python(word: str) -> bool:
    """Return whether ``word`` names any Python, such as `python3.12` or `.venv/bin/python`."""
    return _INTERPRETER.fullmatch(posixpath.basename(word)) is not None


def find_python_program(command: Sequence[str]) -> PythonProgram | None:
    """Return what ``command`` runs if it starts any Python."""
    if not is_python(command[0]):
        return None
    return parse_python(["python", *command[1:]])
