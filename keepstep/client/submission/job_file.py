"""Reads a job spec, and finds the folder to upload with it.

Only the server validates the fields, because a client may be older than the server.

A job file without ``working_dir`` may upload its own folder. But a job that runs code from its
image or from shared storage uploads nothing, because its file may lie in a huge or private folder.
"""

from __future__ import annotations

import os
import posixpath
import shlex
import sys
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.client.errors import BadInput
from keepstep.client.submission.bundle import FolderSurvey, check_bundle_limits, survey_folder
from keepstep.client.submission.yaml_text import BadYamlError, parse_yaml
from keepstep.common.env_expansion import escape_dollars
from keepstep.common.field_paths import (
    TWICE,
    ChangeError,
    change_fields,
    hide_misplaced_secret,
    is_variable_name,
)
from keepstep.common.secrets import find_written_secret
from keepstep.common.validation import is_plain_path
from keepstep.launcher.command import command_line
from keepstep.launcher.command.command_line import DEFAULT_CONFIG, parse_launch, rank_command

if TYPE_CHECKING:
    from keepstep.schemas import FieldProblem


MAX_FILE_CHARACTERS = 1024 * 1024  # characters of a job file; the server accepts as many bytes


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
    if not (isinstance(folder, str | Path | int | float) and str(folder)):
        raise BadInput("must be a path, relative to the job file", field="working_dir")
    return check_bundle_limits(survey_folder((base or Path()) / Path(str(folder)).expanduser()))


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
    except UnicodeDecodeError:
        raise BadInput(f"{path}: is not UTF-8 text; save it with that encoding") from None


def parse_job_file(text: str, source: str) -> dict[str, Any]:
    """Parse YAML or JSON without reading any file or variable.

    ``source``: what errors call the text. Raises BadInput.
    """
    try:
        spec, duplicate_fields = parse_yaml(text)
    except BadYamlError as error:
        raise BadInput(f"not valid YAML: {error}", field=source) from None
    if not isinstance(spec, dict):
        raise BadInput("must be a mapping of fields such as framework and command", field=source)
    if duplicate_fields:
        fields = dict.fromkeys(map(hide_misplaced_secret, duplicate_fields))
        problems: list[FieldProblem] = [{"field": field, "message": TWICE} for field in fields]
        raise BadInput(*problems)
    return spec


def _read_text(path: Path) -> str:
    with nullcontext(sys.stdin) if str(path) == "-" else path.open(encoding="utf-8-sig") as file:
        text = file.read(MAX_FILE_CHARACTERS + 1)
    if len(text) > MAX_FILE_CHARACTERS:
        raise BadInput(
            f"{path}: has more than {MAX_FILE_CHARACTERS} characters; "
            "put long text into a file of working_dir"
        )
    return text


def needs_folder(spec: Mapping[str, Any], folder: Path) -> bool:
    """Return whether to upload ``folder``, the job file's own, as the job's working directory.

    Never do so if the spec names a ``bundle``, which is code that was uploaded before. Otherwise do
    so if the runtime is built from files, or if the command names something in the folder. Raises
    BadInput if that would upload a home folder.
    """
    if spec.get("bundle") is not None:
        return False
    runtime = spec.get("runtime")
    runtime_has_files = isinstance(runtime, dict) and (
        runtime.get("requirements") or runtime.get("project")
    )
    if not runtime_has_files and not _names_local_code(spec.get("command"), folder):
        return False
    refuse_home_folder(folder, "write `working_dir: {}` in the job file")
    return True


def refuse_home_folder(folder: Path, remedy: str) -> None:
    """Raise BadInput if ``folder`` is or contains the user's home folder.

    ``remedy`` tells the user how to set ``working_dir``. It is a template with ``{}`` for the
    value, such as "add `--set working_dir={}`".
    """
    if Path(os.path.expanduser("~")).resolve().is_relative_to(folder.resolve()):
        raise BadInput(
            "is required here, because the default would upload your home folder "
            "with its keys. Move the job to a folder of its own. "
            f"To upload it anyway, {remedy.format('.')}. "
            f"To upload nothing, {remedy.format('null')}",
            field="working_dir",
        )


def refuse_written_secrets(written: Mapping[str, Any]) -> None:
    """Raise BadInput if a job file has the values of secrets.

    The file is part of its folder, which all viewers of the job can download.
    """
    field = find_written_secret(written)
    if field:
        raise BadInput(
            "is required here, because the default could upload this job file with "
            f"a secret value in `{field}`. Write null there to read the value from your "
            "environment, or list the file in .keepstepignore and set `working_dir: .`",
            field="working_dir",
        )


def _names_local_code(command: Any, folder: Path) -> bool:
    """Return whether a job's command runs, or otherwise names, a file or module in ``folder``."""
    try:
        words = (
            command_line.split_command(command)
            if isinstance(command, str)
            else [str(word) for word in command]
        )
    except (TypeError, ValueError):  # the server explains a bad command
        return False
    # A relative script counts even if it does not exist. Then the error about a typo can name the
    # most similar file of the folder.
    if words and _runs_relative_script(words):
        return True
    ends_with_inline_code = len(words) >= 2 and words[-2] == "-c"
    if ends_with_inline_code:
        # As in `bash -c "..."`, the last word is code, so look at its words too. That code may
        # change its folder, so its paths count only if they exist here.
        words += [word.strip("\"';()") for word in words[-1].split()]
    modules = [module.partition(".")[0] for option, module in pairwise(words) if option == "-m"]
    if any(
        os.path.isdir(folder / module) or os.path.isfile(folder / f"{module}.py")
        for module in modules
        if module.isidentifier()
    ):
        return True
    return any(os.path.isfile(folder / word) for word in words if _stays_inside(word))


def _runs_relative_script(words: list[str]) -> bool:
    """Return whether a command starts a script by a path inside its working directory."""
    # ``rank_command`` looks through a launch tool such as torchrun, to what each rank runs.
    program = command_line.find_python_program(rank_command("pytorch", words))
    if program is not None and program.kind == "script":
        return _stays_inside(program.argv[0])
    return words[0].startswith("./") and _stays_inside(words[0])


def _stays_inside(path: str) -> bool:
    """Return whether ``path`` is relative, and does not lead out of the folder where it begins."""
    return is_plain_path(posixpath.normpath(path))
