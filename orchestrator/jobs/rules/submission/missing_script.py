"""Finds out at submit that a job's code lacks the script of its command. PURE."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from keepstep.common.validation.file_paths import is_plain_path
from keepstep.launcher.command.command_line import find_python_program
from keepstep.launcher.command.translation import rank_command
from orchestrator.jobs.spec.job_spec import JobSpec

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
    # Look through a leading launcher such as torchrun, at what each rank runs.
    command = rank_command(spec.framework, spec.command)
    program = find_python_program(command)
    if program is not None and program.kind == "script":
        script = program.argv[0].removeprefix("./")
    elif command[0].startswith("./"):
        script = command[0].removeprefix("./")
    else:
        return None
    if spec.inputs and script.startswith("inputs/"):  # it comes from an input, not from the code
        return None
    return script if is_plain_path(script) else None


def explain_missing(spec: JobSpec, script: str, files: Collection[str]) -> MissingScript | None:
    """Return what is wrong if ``script`` is not among the ``files`` of the job's bundle.

    The bundle is the job's uploaded code. A job without one only gets a warning.
    """
    if any(_provides(file, script) for file in files):
        return None
    # Keep the message short.
    script = script[:300]
    if spec.bundle is None:  # a program may plan a job without its code
        return MissingScript(
            f"the job has no code, so it will not find {script}; {SEND_CODE}", refuses=False
        )
    if spec.runtime is not None and (spec.runtime.image or spec.runtime.setup):  # these may add it
        return None
    return MissingScript(
        f"{script} is not in the job's code. Correct the command, or check `working_dir` and "
        "your ignore files",
        refuses=True,
    )


def _provides(file: str, script: str) -> bool:
    """Return whether this file of the bundle lets Python run ``script``.

    Besides a file, Python also runs a folder, and a folder inside a zip file.
    """
    return file == script or file.startswith(f"{script}/") or script.startswith(f"{file}/")
