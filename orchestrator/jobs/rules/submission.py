"""Completes a new job's spec, and finds out whether its code lacks the script of its command. PURE.

First come the project's defaults, kept by dotted name, such as ``{"resources.gpu_type": "H100"}``.
Strategy, ranks, cores and memory follow from the job's GPUs, and the framework from the imports of
its script. A job's protection does not depend on the framework.

Invariants
- A value that the user gave always stays.
- The stored spec has all values, so neither a new node nor a new release changes a job.
- Jobs whose GPUs fit on a node together also fit with their cores and memory, if that node has 1
  core and 2 GiB per GPU.

A launcher is a program such as torchrun at the start of the command.
``resources.left_open`` names the resources that the user has left out.
"""

import json
import math
import re
import zipfile
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from pathlib import Path, PurePosixPath
from typing import Any

from pydantic import ValidationError

from keepstep.common.field_paths import ChangeError, change_fields, list_changes
from keepstep.common.secrets import find_written_secret
from keepstep.common.validation import is_hidden, is_plain_path, read_number
from keepstep.frameworks import registry
from keepstep.frameworks.registry import BASES, FRAMEWORKS, find_strategy
from keepstep.launcher.command.command_line import (
    SHELL,
    BadCommand,
    count_shell_ranks,
    find_python_program,
    find_tool,
    is_launcher,
    is_python,
    parse_launch,
    rank_command,
    split_command,
)
from keepstep.launcher.command.import_scan import ImportScan
from orchestrator.accounts.model import Project
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError, list_field_errors
from orchestrator.jobs.spec.job_spec import JOB_ID, JobSpec
from orchestrator.jobs.spec.sections import (
    DEFAULT_CPUS,
    DEFAULT_MEMORY_GB,
    FOLLOW_GPUS,
    MAX_CPUS,
    Resources,
)
from orchestrator.nodes.model.node import Node, NodeState
from orchestrator.scheduling.model import node_requirements

# The other fields describe one job.
DEFAULTABLE = (
    "env",
    "runtime",
    "inputs",
    "resources",
    "checkpoint",
    "restart",
    "rehearse",
    "timeouts",
    "max_cost",
    "priority",
    "preemptible",
    "labels",
)
# Defaults are validated as part of this job.
SAMPLE_JOB = {
    "command": ["python", "train.py"],
    "bundle": "0" * 64,
    "resources": {"gpus_per_node": 1},
}


def change_defaults(old: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a project's defaults after ``changes``, which are dotted names or parts of a spec.

    None removes the default of a field, or those of a whole section.
    """
    defaults = dict(old)
    for path, value in list_changes(changes):
        changed = ".".join(path)
        # The names of labels and inputs may have dots, so there a longer name is another entry.
        has_parts = len(path) == 1 or path[0] not in ("labels", "inputs")
        defaults = {
            name: kept
            for name, kept in defaults.items()
            if name != changed and not (has_parts and name.startswith(f"{changed}."))
        }
        if value is not None:
            defaults[changed] = value
    return defaults


def check_defaults(defaults: Mapping[str, Any], secret_names: Collection[str]) -> None:
    """Raise InvalidSpecError unless a job could have these defaults and secrets."""
    for name in defaults:
        if name.partition(".")[0] not in DEFAULTABLE:
            text = f"cannot have a default; choose among {', '.join(DEFAULTABLE)}"
            raise InvalidSpecError(FieldError(f"defaults.{name.partition('.')[0][:100]}", text))
    try:
        fields = change_fields(SAMPLE_JOB, defaults)
        JobSpec.model_validate_json(json.dumps(fields | {"secrets": dict.fromkeys(secret_names)}))
    except ChangeError as error:
        raise InvalidSpecError(FieldError(f"defaults.{error.field}", error.message)) from None
    except ValidationError as error:
        problems = [
            FieldError(
                one.field if one.field == "secrets" else f"defaults.{one.field}", one.message
            )
            for one in list_field_errors(error)
        ]
        raise InvalidSpecError(*problems) from error
    exposed = find_written_secret(fields)
    if exposed:
        text = "looks like a secret, and all viewers of the project would see it; make it a secret"
        raise InvalidSpecError(FieldError(f"defaults.{exposed}", text))


def add_project_defaults(fields: Mapping[str, Any], project: Project) -> dict[str, Any]:
    """Return a job's fields, which are not validated yet, with the defaults that they leave open.

    Sections such as ``env`` and ``resources`` are merged entry by entry.
    """
    secrets = fields.get("secrets")
    own_secrets = {f"env.{name}" for name in secrets} if isinstance(secrets, dict) else set()
    defaults = {name: value for name, value in project.defaults.items() if name not in own_secrets}
    merged = change_fields({}, defaults)
    for name, own in fields.items():
        is_section = isinstance(own, dict) and isinstance(merged.get(name), dict)
        merged[name] = merged[name] | own if is_section else own
    resources = merged.get("resources")
    # A default type must not refuse the jobs that need no GPU.
    if isinstance(resources, dict) and not read_number(resources.get("gpus_per_node")):
        defaulted_type = project.defaults.get("resources.gpu_type")
        if defaulted_type and resources.get("gpu_type") == defaulted_type:
            merged["resources"] = resources | {"gpu_type": []}
    return merged


def list_project_secrets(spec: JobSpec, project: Project) -> tuple[str, ...]:
    """Return the names of the project's secrets that the job does not set itself."""
    return tuple(sorted(project.sealed_secrets.keys() - spec.secrets.keys() - spec.env.keys()))


# This share of a node's cores and memory stays free for jobs without GPUs, and at least the default
# size of one such job.
RESERVED_SHARE = 0.1
_ASSIGNMENT = re.compile(r"\w+=")


def list_unset_fields(spec: JobSpec) -> tuple[str, ...]:
    """Return the dotted names of the fields that the server chooses."""
    names = [] if spec.name else ["name"]
    if "framework" not in spec.model_fields_set:
        names.append("framework")
    if spec.needs_strategy or (spec.strategy == "auto" and "strategy" not in spec.model_fields_set):
        names.append("strategy")
    return (*names, *(f"resources.{name}" for name in spec.resources.left_open))


def apply_defaults(spec: JobSpec, nodes: Sequence[Node]) -> JobSpec:
    """Return the spec with a value for each field that the user has left to KeepStep.

    Raises InvalidSpecError if no valid number of ranks fits it.
    """
    if not spec.name:
        spec = spec.model_copy(update={"name": derive_name(spec.command)})
    if spec.needs_strategy:
        # Take the framework's first strategy that can span several processes.
        strategy = next(
            each for each in FRAMEWORKS[spec.framework].strategies if not each.one_process
        )
        spec = spec.model_copy(update={"strategy": strategy.name})
    if not spec.resources.left_open:
        return spec
    cpus, memory_gb = _share_of_node(spec.resources, nodes)
    defaults = {
        "processes_per_node": _count_ranks(spec, spec.command),
        "cpus_per_node": cpus,
        "memory_gb": memory_gb,
    }
    try:
        # The user's values override the defaults. Validate again, because the result may break a
        # limit.
        resources = Resources.model_validate(
            defaults | spec.resources.model_dump(exclude_unset=True)
        )
    except ValidationError as error:
        problems = [
            FieldError(f"resources.{problem.field}", problem.message)
            for problem in list_field_errors(error, Resources)
        ]
        raise InvalidSpecError(*problems) from error
    return spec.model_copy(update={"resources": resources})


def reopen_resources(spec: JobSpec, chosen: Collection[str]) -> JobSpec:
    """Return a stored spec without its ``chosen`` resources, so that a retry chooses them again."""
    given = {name: value for name, value in spec.resources if f"resources.{name}" not in chosen}
    return spec.model_copy(update={"resources": Resources.model_validate(given)})


def chosen_values(spec: JobSpec, chosen: Collection[str]) -> dict[str, Any]:
    """Return the values that KeepStep has chosen for a job, by dotted name, to show to the user.

    ``chosen`` names the fields that the user has left out. For a job without GPUs, the result omits
    resources that just have their fixed default.
    """
    values = {"name": spec.name, "framework": spec.framework, "strategy": spec.strategy}
    constants = Resources()
    for name in FOLLOW_GPUS:
        value = getattr(spec.resources, name)
        if spec.resources.gpus_per_node or value != getattr(constants, name):
            values[f"resources.{name}"] = value
    return {name: value for name, value in values.items() if name in chosen}


def derive_name(command: Sequence[str]) -> str:
    """Return a job name for a command: that of its script or module, or else of its program.

    It is "job" if that would not be a valid name.
    """
    # A shell command is SHELL followed by one word, its script.
    if tuple(command[:-1]) == SHELL:
        command = _find_main_words(command[-1]) or command
    # ``rank_command`` looks through a leading launcher, at what each rank runs.
    program = find_python_program(rank_command("pytorch", command))
    if program is not None and program.kind == "module":
        name = program.argv[0]
    else:
        scripts = [word for word in command if word.endswith((".py", ".sh"))]
        name = PurePosixPath(scripts[0] if scripts else command[0]).stem
    name = name[:200].strip()
    # A job's name must not be only dots, have a slash or invisible characters, or look like a job
    # id.
    is_invalid = (
        not name.strip(".") or "/" in name or JOB_ID.fullmatch(name) or any(map(is_hidden, name))
    )
    return "job" if is_invalid else name


def _find_main_words(script: str) -> list[str]:
    """Return a shell command's words, starting at `python` if it has that.

    Skip leading NAME=value words: they may hold secrets.
    """
    words = list(dropwhile(_ASSIGNMENT.match, script.replace(";", " ").split()))
    return list(dropwhile(lambda word: not is_python(word), words)) or words


def _count_ranks(spec: JobSpec, command: Sequence[str]) -> int:
    """Return the default number of ranks per node.

    That is what a launcher in the command asks for, or else one per GPU if the strategy works so.
    Any program but Python gets one, because a shell script may start its own.
    """
    nodes = spec.resources.nodes
    gpus = spec.resources.gpus_per_node
    try:
        launch = parse_launch(spec.framework, command)
        asked = launch.per_node(nodes, gpus) if launch else count_shell_ranks(command, nodes, gpus)
    except BadCommand as error:
        raise InvalidSpecError(FieldError("command", str(error)[:500])) from None
    if asked is not None:
        return asked
    if find_strategy(spec.framework, spec.strategy).rank_per_gpu and (
        launch or _is_python_rank(command)
    ):
        return max(1, gpus)
    return 1


def _is_python_rank(command: Sequence[str]) -> bool:
    """Return whether the command runs Python code directly, and not a launcher like torchrun."""
    program = find_python_program(command)
    if program is None:
        return command[0].endswith(".py")
    return not is_launcher(program)


def _share_of_node(resources: Resources, nodes: Sequence[Node]) -> tuple[float, float]:
    """Return the default cores and GiB per node: the share of a node that goes with the job's GPUs.

    The smallest share counts, so that the job fits on every node that has its GPUs.
    """
    gpus = resources.gpus_per_node
    if not gpus:
        return DEFAULT_CPUS, DEFAULT_MEMORY_GB
    selector = node_requirements(resources).selector
    suitable = [
        node
        for node in nodes
        if node.gpus >= gpus and node.cpus > 0 and selector.accepts(node.labels)
    ]
    # Nodes that have left show what an autoscaler will bring back.
    suitable = [node for node in suitable if node.state is NodeState.READY] or suitable
    if not suitable:
        return gpus * DEFAULT_CPUS, gpus * DEFAULT_MEMORY_GB
    cpus = min(_share_for_gpus(node.cpus, gpus, node.gpus, DEFAULT_CPUS) for node in suitable)
    memory_gb = min(
        _share_for_gpus(node.memory_gb, gpus, node.gpus, DEFAULT_MEMORY_GB) for node in suitable
    )
    return min(cpus, MAX_CPUS), memory_gb


def _share_for_gpus(amount: float, gpus: int, node_gpus: int, least: float) -> float:
    """Return the part of a node's ``amount`` (cores or memory) that goes with ``gpus`` GPUs.

    It is rounded down, but never below ``least``, which a job without GPUs gets.
    """
    shared = amount - max(RESERVED_SHARE * amount, least)
    return max(least, math.floor(shared * gpus / node_gpus))


FRAMEWORK_BY_MODULE = {row.module: name for name, row in BASES.items() if row.module}
FRAMEWORK_BY_LIBRARY = {library: name for name, row in BASES.items() for library in row.implied_by}


def choose_framework_fields(
    spec: Mapping[str, Any], code: zipfile.ZipFile | None
) -> dict[str, str]:
    """Return the framework and the strategy for a spec that names no framework.

    ``spec`` is not validated yet. ``code``: the job's bundle, if it has one.
    """
    try:
        if spec.get("strategy"):
            return {"framework": registry.framework_of_strategy(spec["strategy"])}
        command = (
            split_command(spec["command"])
            if isinstance(spec["command"], str)
            else [*map(str, spec["command"])]
        )
        # A launch tool, such as torchrun, implies PyTorch.
        if find_tool(command):
            return {"framework": "pytorch"}
        framework = guess_framework(command, zipfile.Path(code)) if code else "plain"
    except ValueError, LookupError, TypeError, OSError:  # validation explains a bad spec
        return {}
    if framework == "pytorch":
        # With this strategy, a single rank runs as it would without KeepStep.
        return {"framework": framework, "strategy": "auto"}
    return {"framework": framework}


def guess_framework(command: Sequence[str], folder: Path | zipfile.Path) -> str:
    """Return the only framework that the script imports, directly or through modules in ``folder``.

    Else return "plain".
    """
    frameworks = _find_frameworks(command, folder, with_optional=True)
    if len(frameworks) > 1:
        # The code may import other frameworks only on demand, say to read their files. So keep
        # those that it imports unconditionally.
        frameworks &= _find_frameworks(command, folder, with_optional=False)
    return frameworks.pop() if len(frameworks) == 1 else "plain"


def _find_frameworks(
    command: Sequence[str], folder: Path | zipfile.Path, with_optional: bool
) -> set[str]:
    """Return the frameworks that the command's program imports.

    This reads the source of the program and of its own modules in ``folder``. ``with_optional``:
    also count those modules' imports inside a function, a ``try`` or another block.
    """
    program = find_python_program(command)
    script = next((Path(word) for word in command if word.endswith(".py")), None)
    # Python runs a module (-m) or inline code (-c). Otherwise, read the first script that the
    # command names.
    if program is not None and program.kind != "script":
        imports = ImportScan(["."], with_optional, folder).read_program(program)
    elif script is not None:
        imports = ImportScan([str(script.parent), "."], with_optional, folder).read_file(script)
    else:
        return set()
    modules = {found.package for found in imports}
    # A library that implies a framework counts only if no framework is imported directly.
    framework_by_module = (
        FRAMEWORK_BY_MODULE if modules & FRAMEWORK_BY_MODULE.keys() else FRAMEWORK_BY_LIBRARY
    )
    return {framework_by_module[module] for module in modules & framework_by_module.keys()}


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
    if spec.in_place:
        return None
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
    below = min((file for file in files if file.endswith(f"/{script}")), key=len, default=None)
    advice = (
        f", but {below[:300]} is. Name that in the command, or upload only its folder"
        if below
        else ". Correct the command, or check `working_dir` and your ignore files"
    )
    return MissingScript(f"{script} is not in the job's code{advice}", refuses=True)


def _provides(file: str, script: str) -> bool:
    """Return whether this file of the bundle lets Python run ``script``.

    Besides a file, Python also runs a folder, and a folder inside a zip file.
    """
    return file == script or file.startswith(f"{script}/") or script.startswith(f"{file}/")
