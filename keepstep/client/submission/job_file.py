"""Reads a job spec and packs its ``working_dir`` for the upload.

Only the server validates the fields, because a client may be older than the server.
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
from typing import TYPE_CHECKING, Any

import yaml

from keepstep.client.errors import BadInput
from keepstep.client.submission.bundle import check_bundle_limits
from keepstep.client.submission.default_folder import needs_folder, refuse_written_secrets
from keepstep.client.submission.file_selection import FolderSurvey, survey_folder
from keepstep.client.submission.yaml_text import (
    RestrictedYamlLoader,
    explain_yaml_error,
)
from keepstep.common.validation.duplicate_keys import TWICE, KeyValuePairs, find_duplicate_keys
from keepstep.common.validation.env_expansion import escape_dollars
from keepstep.common.validation.field_paths import (
    ChangeError,
    change_fields,
    hide_misplaced_secret,
    is_variable_name,
)
from keepstep.launcher.command.translation import DEFAULT_CONFIG, parse_launch

if TYPE_CHECKING:
    from keepstep.schemas import FieldProblem

MAX_FILE_CHARACTERS = 1024 * 1024  # characters of a job file; the server accepts as many bytes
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


def _construct_text(loader: _NumbersAsTextLoader, node: Any) -> str:
    return loader.construct_scalar(node)


for _tag in ("int", "float", "bool"):
    _NumbersAsTextLoader.add_constructor(f"tag:yaml.org,2002:{_tag}", _construct_text)


@dataclass(frozen=True)
class LoadedJobSpec:
    """A job spec and the code to upload with it.

    ``spec`` has the form that the server takes, without ``working_dir``. ``upload`` lists the files
    of that folder that the job gets, or is None if the job has no such folder.
    """

    spec: dict[str, Any]
    upload: FolderSurvey | None
    # The file names no code, and the default of ``working_dir`` uploads none.
    skips_folder: bool = False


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
        base_folder = Path()
    else:
        path = Path(source)
        spec = _parse_file(path)
        base_folder = Path() if str(path) == "-" else path.parent
    spec_as_written = dict(spec)
    if changes:
        spec = apply_changes(spec, changes)
        if "working_dir" in changes:  # it does not come from the file, so it is not relative to it
            base_folder = Path()
    # A job file without `working_dir` uploads its own folder if the job needs something from there.
    # That would upload the file too, so it must hold no secret.
    is_file = not isinstance(source, Mapping) and Path(source).is_file()
    if is_file and "working_dir" not in spec and needs_folder(spec, base_folder):
        refuse_written_secrets(spec_as_written)
        spec["working_dir"] = "."
    # ``bundle`` names code that has already been uploaded. With neither field, the job gets no
    # files, and the CLI says so.
    skips_folder = is_file and "working_dir" not in spec and spec.get("bundle") is None
    folder = spec.pop("working_dir", None)
    if folder is not None and spec.get("bundle") is not None:
        raise BadInput("give either working_dir or bundle, not both", field="working_dir")
    problems = [
        *_fill_from_environment(spec, "env"),
        *_fill_from_environment(spec, "secrets"),
        *_check_accelerate_defaults(spec),
    ]
    if problems:
        raise BadInput(*problems)
    upload = None if folder is None else survey_working_dir(folder, base_folder)
    return LoadedJobSpec(spec, upload, skips_folder)


def apply_changes(spec: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``spec`` with new values by dotted name.

    As in a retry, a mapping changes only the entries that it names. In sections such as ``env``,
    None removes an entry. Raises BadInput.
    """
    # A sweep's new metric needs its goal too, or the old goal might rank it upside down.
    if "sweep.metric.name" in changes and "sweep.metric.goal" not in changes:
        raise BadInput(
            "is required if you change the metric; use minimize or maximize",
            field="sweep.metric.goal",
        )
    try:
        return change_fields(spec, changes)
    except ChangeError as error:
        raise BadInput(error.message, field=error.field) from None


def survey_working_dir(folder: object, base: Path | None = None) -> FolderSurvey:
    """Find what of a folder would be uploaded.

    ``base``: where a relative path begins. Raises BadInput.
    """
    if not (isinstance(folder, str | Path) and str(folder)):
        raise BadInput("must be a path, relative to the job file", field="working_dir")
    return check_bundle_limits(survey_folder((base or Path()) / Path(folder).expanduser()))


def _fill_from_environment(spec: dict[str, Any], section: str) -> list[FieldProblem]:
    """Replace the nulls in ``spec[section]`` by values from this process's environment.

    Return a problem for each variable that is not set.
    """
    values = spec.get(section)
    if not isinstance(values, dict):
        return []
    # Skip invalid names. Under `secrets`, such a name may be a secret value in the wrong place, and
    # our error line would print it.
    null_names = [
        name for name, value in values.items() if value is None and is_variable_name(name)
    ]
    # In `env`, a $ would expand a variable, so escape it.
    quote = escape_dollars if section == "env" else str
    spec[section] = values | {
        name: quote(os.environ[name]) for name in null_names if name in os.environ
    }
    missing_template = (
        "has no value, and the environment variable {0} is not set; export {0}, or write a value"
    )
    return [
        {"field": f"{section}.{name}", "message": missing_template.format(name)}
        for name in null_names
        if name not in os.environ
    ]


def _check_accelerate_defaults(spec: dict[str, Any]) -> list[FieldProblem]:
    """Return a problem if the command would read this machine's default Accelerate config.

    The job does not get that file, so it would train with other settings than it does here.
    """
    cache_home = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    hf_home = os.environ.get("HF_HOME", os.path.join(cache_home, "huggingface"))
    config_file = os.path.expanduser(f"{hf_home}/accelerate/default_config.yaml")
    if not os.path.isfile(config_file):
        return []
    try:
        command = spec["command"]
        words = shlex.split(command) if isinstance(command, str) else [*map(str, command)]
        launch = parse_launch(spec.get("framework") or "pytorch", words)
    except (ValueError, LookupError, TypeError):  # the server explains a bad spec
        return []
    if launch and launch.reads_default_config():
        return [{"field": "command", "message": DEFAULT_CONFIG.format(config_file)}]
    return []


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
        spec, duplicate_fields = _load_spec(text)
    except yaml.YAMLError as error:
        raise BadInput(f"not valid YAML: {explain_yaml_error(error)}", field=source) from None
    except RecursionError:
        raise BadInput("is nested too deeply", field=source) from None
    if not isinstance(spec, dict):
        raise BadInput("must be a mapping of fields such as framework and command", field=source)
    if duplicate_fields:
        fields = dict.fromkeys(map(hide_misplaced_secret, duplicate_fields))
        problems: list[FieldProblem] = [{"field": field, "message": TWICE} for field in fields]
        raise BadInput(*problems)
    return spec


def _read_text(path: Path) -> str:
    with nullcontext(sys.stdin) if str(path) == "-" else path.open(encoding="utf-8") as file:
        text = file.read(MAX_FILE_CHARACTERS + 1)
    if len(text) > MAX_FILE_CHARACTERS:
        raise BadInput(
            f"{path}: has more than {MAX_FILE_CHARACTERS} characters; "
            "put long text into a file of working_dir"
        )
    return text


def _load_spec(text: str) -> tuple[Any, list[str]]:
    """Parse JSON or YAML. Return the spec, and the dotted names of the keys that occur twice.

    JSON gets its own parser, because YAML would not join the two halves of an escaped emoji.
    """
    with suppress(ValueError, RecursionError):
        spec = _keep_numbers_as_written(
            json.loads(text), json.loads(text, parse_int=str, parse_float=str)
        )
        return spec, _list_duplicates(json.loads(text, object_pairs_hook=KeyValuePairs))
    # It is not JSON. Parse the YAML three times: as usual, with numbers as they are written, and
    # as pairs, which keeps duplicate keys.
    spec = _keep_numbers_as_written(
        yaml.load(text, RestrictedYamlLoader), yaml.load(text, _NumbersAsTextLoader)
    )
    return spec, _list_duplicates(yaml.load(text, _PairsLoader))


def _list_duplicates(written: Any) -> list[str]:
    return list(islice(find_duplicate_keys(written), MAX_DUPLICATES))


def _keep_numbers_as_written(spec: Any, spec_with_text_numbers: Any) -> Any:
    """Return ``spec`` with ``command`` and ``env`` from a parse that kept numbers as text."""
    if not isinstance(spec, dict):
        return spec
    return spec | {name: spec_with_text_numbers[name] for name in AS_WRITTEN if name in spec}
