"""Reads a job spec and packs its ``working_dir`` for the upload.

What the fields may hold is the server's to say: its rules are those that count, and a client may be
older.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import yaml

from keepstep.client.errors import BadInput
from keepstep.client.submission.bundle import check_bundle_limits
from keepstep.client.submission.default_folder import needs_folder, refuse_written_secrets
from keepstep.client.submission.file_selection import FolderSurvey, survey_folder
from keepstep.client.submission.framework_detection import guess_fields
from keepstep.client.submission.yaml_text import (
    MAX_WRITTEN,
    RestrictedYamlLoader,
    explain_yaml_error,
)
from keepstep.command.translation import DEFAULT_CONFIG, parse_launch
from keepstep.common.validation.duplicate_keys import TWICE, KeyValuePairs, find_duplicate_keys
from keepstep.common.validation.env_expansion import escape_dollars
from keepstep.common.validation.field_paths import (
    ENTRIES,
    GOAL_REQUIRED,
    lacks_goal,
    split_field_name,
)
from keepstep.common.validation.json_limits import has_more_entries

LARGEST = 1024 * 1024  # characters of a job file; the server accepts as many bytes
MAX_DUPLICATES = 200  # to report; aliases can repeat one very often
# Their numbers become text, so that 0.10 and 007 stay what they are.
AS_WRITTEN = ("command", "env")


class _PairsLoader(RestrictedYamlLoader):
    """Loads mappings as ``KeyValuePairs``, with the merge key `<<` as an ordinary name."""


_PairsLoader.add_constructor(
    "tag:yaml.org,2002:map",
    lambda loader, node: KeyValuePairs(loader.construct_pairs(node, deep=True)),
)
_PairsLoader.add_constructor("tag:yaml.org,2002:merge", lambda loader, node: node.value)


class _NumbersAsTextLoader(RestrictedYamlLoader):
    """Loads numbers and booleans as they are written."""


for _tag in ("int", "float", "bool"):
    _NumbersAsTextLoader.add_constructor(
        f"tag:yaml.org,2002:{_tag}", lambda loader, node: node.value
    )


@dataclass(frozen=True)
class LoadedJobSpec:
    """A job spec and the code to upload with it.

    ``spec``: as the server takes it, without ``working_dir``.

    ``upload``: what of that folder the job gets; None: there is none.
    """

    spec: dict[str, Any]
    upload: FolderSurvey | None
    # The file names no code, and the default of ``working_dir`` uploads none.
    skips_folder: bool = False
    # The fields of ``spec`` that come from the script's imports.
    guessed: dict[str, str] | None = None


def read_job_file(
    source: Mapping[str, Any] | Path | str, changes: Mapping[str, Any] | None = None
) -> LoadedJobSpec:
    """Read a job spec: a dictionary, or the path of a file in YAML or JSON (``-``: standard input).

    ``working_dir`` is relative to the file, else to the current folder. A null in ``env`` or
    ``secrets`` takes its value from the environment of this process. ``changes``: see
    ``apply_changes``. Raises BadInput with one line for each bad field.
    """
    if isinstance(source, Mapping):
        spec = dict(source)
        base = Path()
    else:
        path = Path(source)
        spec = _parse_file(path)
        base = Path() if str(path) == "-" else path.parent
    written = dict(spec)
    if changes:
        spec = apply_changes(spec, changes)
        base = Path() if "working_dir" in changes else base
    is_file = not isinstance(source, Mapping) and Path(source).is_file()
    if is_file and "working_dir" not in spec and needs_folder(spec, base):
        refuse_written_secrets(written)
        spec["working_dir"] = "."
    skips_folder = is_file and "working_dir" not in spec and spec.get("bundle") is None
    folder = spec.pop("working_dir", None)
    if folder is not None and spec.get("bundle") is not None:
        raise BadInput("working_dir: give either working_dir or bundle, not both")
    wrong = [
        *_fill_from_environment(spec, "env"),
        *_fill_from_environment(spec, "secrets"),
        *_local_settings(spec),
    ]
    if wrong:
        raise BadInput(*wrong)
    upload = None if folder is None else survey_working_dir(folder, base)
    guessed = guess_fields(spec, None if folder is None else base / Path(folder).expanduser())
    return LoadedJobSpec(spec | guessed, upload, skips_folder, guessed)


def apply_changes(spec: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``spec`` with new values by dotted name.

    As in a retry, a mapping changes only the entries that it names. Raises BadInput.
    """
    if lacks_goal(changes):
        raise BadInput(f"sweep.metric.goal: {GOAL_REQUIRED}")
    new = dict(spec)
    for name, value in changes.items():
        section, *below = split_field_name(name)
        entries = {below[0]: value} if below else value
        old = new.get(section)
        if not isinstance(entries, dict):
            new[section] = value
            continue
        if not isinstance(old, dict | None):
            raise BadInput(f"{name}: cannot be set, because {section} is not a mapping")
        if len(below) == 2:
            field, inner_field = below
            siblings = (old or {}).get(field)
            if not isinstance(siblings, dict | None):
                raise BadInput(f"{name}: cannot be set, because {section}.{field} is not a mapping")
            entries = {field: {**(siblings or {}), inner_field: value}}
        removed = {key for key, entry in entries.items() if entry is None and section in ENTRIES}
        unknown = removed - set(old or ())
        if unknown:
            raise BadInput(
                f"{_without_secrets(f'{section}.{unknown.pop()}')}: does not exist, "
                "so it cannot be removed"
            )
        new[section] = {
            key: entry for key, entry in ((old or {}) | entries).items() if key not in removed
        }
    return new


def survey_working_dir(folder: object, base: Path | None = None) -> FolderSurvey:
    """Find what of a folder would be uploaded.

    ``base``: where a relative path begins. Raises BadInput.
    """
    if not (isinstance(folder, str | Path) and str(folder)):
        raise BadInput("working_dir: must be a path, relative to the job file")
    return check_bundle_limits(survey_folder((base or Path()) / Path(folder).expanduser()))


def _fill_from_environment(spec: dict[str, Any], section: str) -> list[str]:
    """Take the values that are null from this process's environment.

    Return a line for each that is not there.
    """
    values = spec.get(section)
    if not isinstance(values, dict):
        return []
    wanted = [name for name, value in values.items() if value is None and _is_name(name)]
    quote = escape_dollars if section == "env" else str
    spec[section] = values | {
        name: quote(os.environ[name]) for name in wanted if name in os.environ
    }
    missing = (
        "has no value, and the environment variable {0} is not set; export {0}, or write a value"
    )
    return [
        f"{section}.{name}: {missing.format(name)}" for name in wanted if name not in os.environ
    ]


def _local_settings(spec: dict[str, Any]) -> list[str]:
    """Return a line if the command would train with other settings on this machine than
    in the job.
    """
    home = os.environ.get(
        "HF_HOME", os.path.join(os.environ.get("XDG_CACHE_HOME", "~/.cache"), "huggingface")
    )
    if not os.path.isfile(file := os.path.expanduser(f"{home}/accelerate/default_config.yaml")):
        return []
    try:
        command = spec["command"]
        words = shlex.split(command) if isinstance(command, str) else [*map(str, command)]
        launch = parse_launch(spec.get("framework") or "pytorch", words)
    except (ValueError, LookupError, TypeError):  # the server explains a bad spec
        return []
    return (
        [f"command: {DEFAULT_CONFIG.format(file)}"]
        if launch and launch.reads_default_config()
        else []
    )


def _is_name(name: object) -> bool:
    """Whether a variable can be called so.

    What cannot, under ``secrets``, may be a value that was taken for a name: never repeat it.
    """
    return isinstance(name, str) and name.isascii() and name.isidentifier()


def _parse_file(path: Path) -> dict[str, Any]:
    try:
        return parse_job_file(_read_text(path), str(path))
    except OSError as error:
        raise BadInput(f"{path}: cannot be read ({error.strerror})") from error
    except UnicodeDecodeError as error:
        raise BadInput(f"{path}: not valid YAML: {explain_yaml_error(error)}") from None


def parse_job_file(text: str, source: str) -> dict[str, Any]:
    """Parse YAML or JSON without reading any file or variable.

    ``source``: what errors call the text. Raises BadInput.
    """
    try:
        spec, twice = _load_spec(text)
    except yaml.YAMLError as error:
        raise BadInput(f"{source}: not valid YAML: {explain_yaml_error(error)}") from None
    if not isinstance(spec, dict):
        raise BadInput(f"{source}: must be a mapping of fields such as framework and command")
    if twice:
        raise BadInput(*dict.fromkeys(f"{_without_secrets(field)}: {TWICE}" for field in twice))
    return spec


def _without_secrets(field: str) -> str:
    section, _, name = field.partition(".")
    return field if section != "secrets" or _is_name(name) else section


def _read_text(path: Path) -> str:
    with nullcontext(sys.stdin) if str(path) == "-" else path.open(encoding="utf-8") as file:
        text = file.read(LARGEST + 1)
    if len(text) > LARGEST:
        raise BadInput(
            f"{path}: has more than {LARGEST} characters; put long text into a file of working_dir"
        )
    return text


def _load_spec(text: str) -> tuple[Any, list[str]]:
    """The spec, and the names in it that occur twice.

    JSON by its own rules: YAML would not join the halves of an escaped emoji.
    """
    # Otherwise the YAML loader stops at that limit.
    if not has_more_entries(text.encode(errors="replace"), MAX_WRITTEN):
        with suppress(ValueError, RecursionError):
            return load_json(text), _list_duplicates(
                json.loads(text, object_pairs_hook=KeyValuePairs)
            )
    return _with_text(
        yaml.load(text, RestrictedYamlLoader), yaml.load(text, _NumbersAsTextLoader)
    ), _list_duplicates(yaml.load(text, _PairsLoader))


def _list_duplicates(written: Any) -> list[str]:
    return list(islice(find_duplicate_keys(written), MAX_DUPLICATES))


def load_json(text: str | bytes | bytearray) -> Any:
    """Parse a spec, and keep the numbers in ``command`` and ``env`` as they are written.

    Raises ValueError, RecursionError.
    """
    return _with_text(json.loads(text), json.loads(text, parse_int=str, parse_float=str))


def _with_text(spec: Any, written: Any) -> Any:
    return (
        spec | {name: written[name] for name in AS_WRITTEN if name in spec}
        if isinstance(spec, dict)
        else spec
    )
