"""Parses the settings of `--set FIELD=VALUE`.

Values are YAML, read as the type of the field: `env.LR=1e-4` is text, `timeouts.grace_s=1e1` is a
number.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import yaml

from keepstep.client.errors import BadInput
from keepstep.client.submission.job_file import RestrictedYamlLoader, explain_yaml_error
from keepstep.common.env_expansion import escape_dollars
from keepstep.common.field_paths import TWICE

if TYPE_CHECKING:
    from keepstep.schemas import FieldProblem

WRONG_FORM = "must have the form FIELD=VALUE, such as env.LR=1e-4 or checkpoint.every_steps=50"
# PyYAML reads such a number as text if it lacks a point or a sign.
NUMBER = re.compile(r"[-+]?\d+(\.\d*)?[eE][-+]?\d+")
# The fields of a job spec that hold text. A test compares them with the server's spec.
TEXT_FIELDS: dict[str, type] = {
    **dict.fromkeys(
        (
            "name",
            "working_dir",
            "bundle",
            "start_from.job",
            "start_from.path",
            "checkpoint.storage",
            "runtime.python",
            "max_parallel.label",
        ),
        str,
    ),
    **dict.fromkeys(
        (
            "command",
            "success.files",
            "trial.pauses",
            "resources.gpu_type",
            "runtime.packages",
            "runtime.setup",
        ),
        list,
    ),
    **dict.fromkeys(
        ("env", "secrets", "labels", "inputs", "outputs", "resources.node_labels"), dict
    ),
    "after": list,
}
QUOTED = re.compile(r"""(["']).*\1""", re.DOTALL)


class _TextLoader(RestrictedYamlLoader):
    """Loads every scalar except null as text."""


_TextLoader.yaml_implicit_resolvers = {"n": [("tag:yaml.org,2002:null", re.compile("null$"))]}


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


def _find_text_type(name: str) -> type | None:
    """Return str, list or dict if the field is a text or a collection of texts, or else None."""
    # First come the nested values that ``TEXT_FIELDS`` does not list, such as ``env.NAME``.
    if name.startswith(("env.", "secrets.", "labels.", "resources.node_labels.")) or name in (
        "sweep.metric.name",
        "restart.resume.when",
    ):
        return str
    if name.startswith("sweep.parameters.") or name == "restart.resume.args":
        return list
    if name == "sweep.parameters":  # only the client knows this section
        return dict
    return TEXT_FIELDS.get(name)


def _parse_value(name: str, text: str) -> Any:
    """Parse the text of `--set NAME=TEXT` as the type of that field. Raises ValueError."""
    if not name:
        raise ValueError(WRONG_FORM)
    text_type = _find_text_type(name)
    # A command that is not a YAML list is a command line.
    if name == "command" and not text.lstrip().startswith("["):
        return text
    # Text stays as it is written, unless it is null or in quotes.
    if text_type is str and text != "null" and not QUOTED.fullmatch(text):
        return text
    try:
        # In a field for text, ``_TextLoader`` keeps a value such as 1e-4 or true as text.
        value = yaml.load(text, RestrictedYamlLoader if text_type is None else _TextLoader)
    except yaml.YAMLError as error:
        # The text only looked like a quoted YAML string, so keep it as it is written.
        if text_type is str:
            return text
        raise ValueError(
            "is not valid YAML; quote text that has special characters "
            f"({explain_yaml_error(error)})"
        ) from None
    # PyYAML reads a number such as 1e4 as text.
    if isinstance(value, str) and text_type is None and NUMBER.fullmatch(value):
        number = float(value)
        return int(number) if number.is_integer() else number
    return value
