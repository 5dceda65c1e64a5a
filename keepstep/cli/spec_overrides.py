"""Parses the settings of `--set FIELD=VALUE`.

A value is YAML only if it is a list, a mapping or in quotes. The server reads any other as the type
of its field: `env.LR=1e-4` is text, `timeouts.grace_s=1e1` is a number.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from keepstep.client.errors import BadInput
from keepstep.client.submission.yaml_text import BadYamlError, parse_scalar, parse_yaml
from keepstep.common.env_expansion import escape_dollars
from keepstep.common.field_paths import TWICE

if TYPE_CHECKING:
    from keepstep.schemas import FieldProblem

WRONG_FORM = "must have the form FIELD=VALUE, such as env.LR=1e-4 or checkpoint.every_steps=50"
QUOTED = re.compile(r"""(["']).*\1""", re.DOTALL)
# Text that begins with a bracket needs no quotes here, as in env.CONFIG={"layers": 2}.
FREE_TEXT = re.compile(r"name$|(env|secrets|labels)\.")


def parse_changes(settings: Iterable[str]) -> dict[str, Any]:
    """Return the new values by dotted name. Raises BadInput with one line for each bad setting."""
    changes: dict[str, Any] = {}
    problems: list[FieldProblem] = []
    for setting in settings:
        name, equals, text = setting.partition("=")
        try:
            value = _parse_value(name, text) if equals else _read_from_environment(name)
        except ValueError as error:
            problems.append({"field": name or "--set", "message": str(error)})
            continue
        if name in changes:
            problems.append({"field": name, "message": TWICE})
        changes[name] = value
    if problems:
        raise BadInput(*problems)
    return changes


def _read_from_environment(name: str) -> str:
    """Read the value of `--set secrets.TOKEN` from the environment, which keeps it out of the shell
    history.
    """
    section, dot, variable = name.partition(".")
    if section not in ("env", "secrets") or not dot:
        raise ValueError(WRONG_FORM)
    if variable not in os.environ:
        raise ValueError(
            f"has no value, and the environment variable {variable} is not set; "
            f"export {variable}, or write {name}=VALUE"
        )
    # In `env`, a $ would expand a variable, so escape it.
    return escape_dollars(os.environ[variable]) if section == "env" else os.environ[variable]


def _parse_value(name: str, text: str) -> Any:
    """Parse the text of `--set NAME=TEXT`. Raises ValueError."""
    if not name:
        raise ValueError(WRONG_FORM)
    # A command that is not a YAML list is a command line, which may have quotes of its own.
    if name == "command" and not text.lstrip().startswith("["):
        return text
    if text == "null" or QUOTED.fullmatch(text):
        with suppress(BadYamlError):  # it may only look like a quoted string
            return parse_yaml(text)[0]
    if FREE_TEXT.match(name):
        return text
    if not text.lstrip().startswith(("[", "{")):
        return parse_scalar(text) if text else None
    try:
        value, duplicate_keys = parse_yaml(text)
    except BadYamlError as error:
        raise ValueError(
            f"is not valid YAML; quote text that has special characters ({error})"
        ) from None
    if duplicate_keys:
        raise ValueError("has a key twice; remove one")
    return value
