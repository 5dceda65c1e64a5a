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

from keepstep.launcher.command.program import PythonProgram, parse_python
from keepstep.system.compat import POSSESSIVE

# Otherwise `python train.py | tee log` would succeed after a crash.
SHELL = ("bash", "-eo", "pipefail", "-c")
_INTERPRETER = re.compile(r"python(3(\.\d+)?)?")
# Matches an escaped character, or a quoted text without anything that a shell expands.
_LITERAL_TEXT = re.compile(rf"""'[^']*'|"(?:[^"\\$`]|\\["\\])*{POSSESSIVE}"|\\.""", re.DOTALL)
_SHELL_SYNTAX = re.compile(
    r"[|&;<>()$`*?{\n\r\\]|(?:^|\s)#|(?:^|[\s=])~|^\w+=|^(?:[.!]|cd|eval|exec|exit|source|time)(?:\s|$)"
)


def split_command(text: str) -> list[str]:
    """Return program and arguments. Raises ValueError if a quote is not closed."""
    # Join lines that end with a backslash, except inside quotes. The pattern matches each escaped
    # character and each literal quoted text as a whole, and we drop only the escaped newlines.
    joined = _LITERAL_TEXT.sub(
        lambda match: "" if match[0] == "\\\n" else match[0], text.lstrip().rstrip("\n")
    )
    # Blank out quoted and escaped text first, because its characters mean nothing to a shell.
    needs_shell = _SHELL_SYNTAX.search(_LITERAL_TEXT.sub("-", joined))
    if needs_shell:
        return [*SHELL, text]
    try:
        return shlex.split(joined)
    except ValueError:
        raise ValueError(
            "has a quote that is not closed; close it, or write the command as a list"
        ) from None


def add_arguments(command: Sequence[str], arguments: Sequence[str]) -> list[str]:
    """Return the command with more arguments for its program.

    They go to the end of an ordinary command. For `bash -c LINE`, they become the shell's arguments
    if LINE passes those on with "$@", and are otherwise appended to LINE. Raises ValueError if it
    is a line of shell that has no place for them.
    """
    position = _find_shell_line(command)
    if position is None or not arguments:
        return [*command, *arguments]
    line = command[position]
    shell_arguments = command[position + 1 :] or command[:1]  # the first word after the line is $0
    forwards_arguments = re.search(r"\$\{?[@*]", line)  # $@ or $*
    if forwards_arguments:
        return [*command[:position], line, *shell_arguments, *arguments]
    # Arguments at the end would miss the program if a pipe, another command or a comment follows.
    has_several_parts = re.search(r"[|;\n]|(?<![<>])&|\s#", _LITERAL_TEXT.sub("-", line.strip()))
    if has_several_parts:
        raise ValueError(
            "need a place in a command with several parts; "
            'write "$@" there, as in python train.py "$@" | tee log'
        )
    return [*command[:position], f"{line.rstrip()} {shlex.join(arguments)}", *shell_arguments]


def _find_shell_line(command: Sequence[str]) -> int | None:
    """Return the position of LINE in `bash -c LINE`."""
    if posixpath.basename(command[0]) not in ("bash", "sh", "dash", "zsh"):
        return None
    for position, word in enumerate(command[1:-1], start=1):
        if re.fullmatch(r"-[a-z]*c[a-z]*", word):
            return position + 1
        # A word that is neither an option nor the value of -o names a script, so no -c follows.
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
