"""Chooses the framework of a job whose spec names none, from the imports of its script.

A job's protection does not depend on that choice.
"""

from __future__ import annotations

import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from keepstep.frameworks import registry
from keepstep.frameworks.registry import BASES
from keepstep.launcher.command.command_line import find_python_program, split_command
from keepstep.launcher.command.import_scan import ImportScan
from keepstep.launcher.command.translation import find_tool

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
    except (ValueError, LookupError, TypeError, OSError):  # validation explains a bad spec
        return {}
    if framework == "pytorch":
        # With this strategy, a single rank runs as it would without KeepStep.
        return {"framework": framework, "strategy": "auto"}
    return {"framework": framework}


def guess_framework(command: Sequence[str], folder: zipfile.Path) -> str:
    """Return the only framework that the script imports, directly or through modules in ``folder``.

    Else return "plain".
    """
    frameworks = _find_frameworks(command, folder, with_optional=True)
    if len(frameworks) > 1:
        # The code may import other frameworks only on demand, say to read their files. So keep
        # those that it imports unconditionally.
        frameworks &= _find_frameworks(command, folder, with_optional=False)
    return frameworks.pop() if len(frameworks) == 1 else "plain"


def _find_frameworks(command: Sequence[str], folder: zipfile.Path, with_optional: bool) -> set[str]:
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
