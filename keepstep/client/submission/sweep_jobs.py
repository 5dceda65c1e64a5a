"""Expands a job spec with a ``sweep`` into the specs of ordinary jobs. PURE."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Any

from keepstep.client.errors import BadInput
from keepstep.client.submission.sweep_section import parse_sweep
from keepstep.common.validation.env_expansion import escape_dollars
from keepstep.launcher.command.command_line import SHELL, split_command

NAME_LABEL = "sweep"
NUMBER_LABEL = "sweep.number"
DIGEST_LABEL = "sweep.digest"  # recognizes the jobs of an interrupted submit
MAX_NAME = 180  # leaves space for two numbers in the 200 characters of a job's name
_REFERENCE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})")
# Values that may replace a variable: in any shell script, and in a line of only words.
_ONE_WORD = re.compile(r"[\w.,:/@%+-]+")
_ANY_WORDS = re.compile(r"[\w.,:/@%+= -]*")

Spec = dict[str, Any]


def expand_sweep(spec: Mapping[str, Any]) -> list[Spec]:
    """Return one spec for each set of the sweep's values. They still lack their own names.

    Raises BadInput for a bad ``sweep``. The server validates the other fields.
    """
    sweep = parse_sweep(spec.get("sweep"))
    for section in ("env", "labels"):
        if not isinstance(spec.get(section, {}), dict):
            raise BadInput("must be a mapping of names to values", field=section)
    shared = {name: value for name, value in spec.items() if name != "sweep"}
    shared["max_parallel"] = {"label": NAME_LABEL, "jobs": sweep.max_parallel}
    if type(spec.get("max_cost")) in (int, float):
        shared["max_cost"] /= len(sweep.values)
    labels = spec.get("labels", {}) | {NAME_LABEL: "", DIGEST_LABEL: hash_spec(spec)[:12]}
    specs = [
        fill_values(shared, values) | {"labels": labels | {NUMBER_LABEL: str(number)}}
        for number, values in enumerate(sweep.values)
    ]
    # A shell hides the program from the server, which would then give some jobs fewer ranks.
    line = spec.get("command")
    if isinstance(line, str) and len({one["command"] == line for one in specs}) > 1:
        raise BadInput(
            "needs a shell for only some of the sweep's values, such as those with quotes "
            "or *. Write it as a list, which passes each value on unchanged",
            field="command",
        )
    return specs


def name_job(spec: Spec, sweep_name: str) -> Spec:
    """Return a spec from ``expand_sweep`` with its name and its sweep's label."""
    labels = spec["labels"] | {NAME_LABEL: sweep_name}
    return spec | {"name": f"{sweep_name}-{labels[NUMBER_LABEL]}", "labels": labels}


def hash_spec(spec: Mapping[str, Any]) -> str:
    """Return a hash of a spec without its secrets, which could be guessed from it."""
    public = {name: value for name, value in spec.items() if name != "secrets"}
    return hashlib.sha256(json.dumps(public, default=str).encode()).hexdigest()


def fill_values(spec: Spec, values: Mapping[str, str]) -> Spec:
    """Return the spec with ``values`` in its environment, and for $NAME in its command."""
    # Values are literal in the command, so a dollar sign must not expand in ``env`` either.
    env = spec.get("env", {}) | {name: escape_dollars(value) for name, value in values.items()}
    filled = spec | {"env": env}
    command = spec.get("command")
    if isinstance(command, str):
        filled["command"] = _fill_line(command, values)
    elif isinstance(command, list | tuple):
        filled["command"] = [
            _substitute(word, values, _ONE_WORD if previous == "-c" else None)
            if isinstance(word, str)
            else word
            for previous, word in pairwise(("", *command))
        ]
    return filled


def _fill_line(line: str, values: Mapping[str, str]) -> str:
    """Fill in the values if the line then needs no shell, because such a job starts faster.

    Otherwise the shell takes them from the environment.
    """
    filled = _substitute(line, values, _ANY_WORDS)
    # A single quote or an escaped dollar sign can keep a shell from expanding a variable.
    may_be_literal = re.search(r"'|\\\$", line)
    with suppress(ValueError):  # the server explains a quote that is not closed
        if not may_be_literal and tuple(split_command(filled)[:-1]) != SHELL:
            return filled
    return line


def _substitute(text: str, values: Mapping[str, str], allowed: re.Pattern[str] | None) -> str:
    """Replace $NAME and ${NAME}. Leave the variables whose values do not match ``allowed``."""

    def replace(reference: re.Match[str]) -> str:
        value = values.get(reference[1] or reference[2])
        if value is None or (allowed and not allowed.fullmatch(value)):
            return reference[0]
        return value

    return _REFERENCE.sub(replace, text)
