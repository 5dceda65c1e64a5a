"""Finds out at submit that a job's code lacks the script of its command. PURE."""

from __future__ import annotations

import difflib
import posixpath
import shlex
from collections.abc import Collection
from dataclasses import dataclass

from keepstep.common.validation.file_paths import is_plain_path
from keepstep.launcher.command.command_line import find_python_program
from keepstep.launcher.command.translation import rank_command
from orchestrator.core.insights.missing_files import REMEDY, find_ignore_rule
from orchestrator.core.spec.job_spec import JobSpec
from orchestrator.core.spec.sweep_values import find_extreme_values, with_values

MAX_CANDIDATES = 1000  # comparing names is slow, and a bundle may have 50,000 long ones
MAX_COMPARED = 40  # characters of a name
SEND_CODE = (
    "choose a zip on the web page, add `working_dir: .` for `keepstep submit`, "
    "or use `curl -F spec=@job.yaml -F code=@code.zip`"
)


@dataclass(frozen=True)
class MissingScript:
    """A finding that a job's code lacks its script.

    ``message`` ends with the remedy. Without ``refuses``, it is a warning.
    """

    message: str
    refuses: bool


def find_script(spec: JobSpec) -> str | None:
    """Return the path in the job's code that a rank runs, as in `python train.py` or `./run.sh`.

    None if only the node can tell.
    """
    member = spec
    if spec.sweep:  # fill in the placeholders with the values of any one member
        values, _ = find_extreme_values(spec.sweep)
        member = with_values(spec, spec.name, values)
    # Look through a leading launcher such as torchrun, at what each rank runs.
    command = rank_command(spec.framework, member.command)
    program = find_python_program(command)
    if program is not None and program.kind == "script":
        script = program.argv[0].removeprefix("./")
    elif command[0].startswith("./"):
        script = command[0].removeprefix("./")
    else:
        return None
    if spec.inputs and script.startswith("inputs/"):  # it comes from an input, not from the code
        return None
    if spec.sweep and not any(script in word for word in spec.command):  # a parameter chooses it
        return None
    return script if is_plain_path(script) else None


def explain_missing(spec: JobSpec, script: str, files: Collection[str]) -> MissingScript | None:
    """Return what is wrong if ``script`` is not among the ``files`` of the job's bundle.

    The bundle is the job's uploaded code. The result refuses the job only if the script cannot come
    from anywhere else. Otherwise it is a warning.
    """
    if any(_provides(file, script) for file in files):
        return None
    # Keep the message short.
    script = script[:300]
    if spec.bundle is None:  # a program may plan a job without its code
        return MissingScript(
            f"the job has no code, so it will not find {script}; {SEND_CODE}", refuses=False
        )
    runtime_may_add_it = spec.runtime is not None and bool(spec.runtime.image or spec.runtime.setup)
    return MissingScript(
        f"{script} is not in the job's code. {_advise_on_missing_script(spec, script, files)}",
        refuses=not runtime_may_add_it,
    )


def _provides(file: str, script: str) -> bool:
    """Return whether this file of the bundle lets Python run ``script``.

    Besides a file, Python also runs a folder, and a folder inside a zip file.
    """
    return file == script or file.startswith(f"{script}/") or script.startswith(f"{file}/")


def _advise_on_missing_script(spec: JobSpec, script: str, files: Collection[str]) -> str:
    """Return the likeliest remedy: drop an ignore rule, or use the file with the nearest name."""
    rule = find_ignore_rule(script, spec.left_out)
    if rule is not None:
        return f"It was left out by {rule}; {REMEDY}"
    nearest = _find_nearest(script, files)
    if nearest is None:
        return (
            "Correct the command, or submit the folder that has this file, "
            "such as with `working_dir: ..`"
        )
    advice = f"The nearest file is {nearest}; write that in the command"
    folder, _, inside = nearest.partition("/")
    if inside == script:  # the user has sent the parent of the code's folder
        return (
            f"{advice}, or send only that folder: `(cd {shlex.quote(folder)} && zip -r -FS "
            "../code.zip .)`"
        )
    return advice


def _find_nearest(script: str, files: Collection[str]) -> str | None:
    """Return the file whose name is most similar to the script's, or None if none is close.

    Among equal names, prefer the script's own folder, then the least nested one.
    """
    folder, name = posixpath.split(script)
    ranked = sorted(
        files, key=lambda file: (posixpath.dirname(file) != folder, file.count("/"), file)
    )
    # Keep the preferred file for each name. Comparing names is slow, so we limit both their length
    # and their number.
    by_name: dict[str, str] = {}
    for file in ranked:
        by_name.setdefault(posixpath.basename(file)[:MAX_COMPARED], file)
    name = name[:MAX_COMPARED]
    if name in by_name:
        return by_name[name]
    matches = difflib.get_close_matches(name, list(by_name)[:MAX_CANDIDATES], n=1)
    return by_name[matches[0]] if matches else None
