"""Decides whether a job file without ``working_dir`` uploads its own folder.

A job that runs code from its image or from shared storage uploads nothing, because its file may lie
in a huge or private folder.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

from keepstep.client.errors import BadInput
from keepstep.common.validation.file_paths import is_plain_path
from keepstep.common.validation.secret_detection import find_written_secret
from keepstep.launcher.command import command_line
from keepstep.launcher.command.translation import rank_command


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
