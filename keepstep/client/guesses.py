"""Guesses which framework to preload for a script. A job's protection does not depend on the guess."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from keepstep.client.commands import find_python_program, words
from keepstep.frameworks import registry
from keepstep.frameworks.registry import BASES
from keepstep.launcher.translation import find_tool

OWN_MODULES = {row.module: name for name, row in BASES.items() if row.module}
LIBRARIES = {  # they count only if the script imports no framework itself
    **dict.fromkeys(("transformers", "lightning", "pytorch_lightning", "accelerate", "trl", "peft", "diffusers", "timm"), "pytorch"),
    "sentence_transformers": "pytorch",
    **dict.fromkeys(("keras", "tf_keras"), "tensorflow"),
    **dict.fromkeys(("flax", "optax"), "jax"),
}


def guess_fields(spec: Mapping[str, Any], folder: Path | None) -> dict[str, str]:
    """Return the framework and the strategy for a spec that names no framework. ``folder`` has the job's code, if there is any."""
    if spec.get("framework") is not None:
        return {}
    try:
        if spec.get("strategy"):
            return {"framework": registry.framework_of(spec["strategy"])}
        command = words(spec["command"]) if isinstance(spec["command"], str) else [*map(str, spec["command"])]
        if find_tool(command):
            return {"framework": "pytorch"}
        framework = framework_of(command, folder) if folder else "plain"
    except (ValueError, LookupError, TypeError, OSError):  # the server explains a bad spec
        return {}
    return {"framework": framework} | ({"strategy": "auto"} if framework == "pytorch" else {})  # one rank runs as it does alone


def framework_of(command: Sequence[str], folder: Path) -> str:
    """Return the only framework that the script imports, directly or through modules in ``folder``. Else return "plain"."""
    found = _find_frameworks(command, folder, with_optional=True)
    if len(found) > 1:  # a library of models may have readers for the files of other frameworks
        found &= _find_frameworks(command, folder, with_optional=False)
    return found.pop() if len(found) == 1 else "plain"


def _find_frameworks(command: Sequence[str], folder: Path, with_optional: bool) -> set[str]:
    program = find_python_program(command)
    if program is not None and program.kind == "code":
        imported = _imported([], folder, with_optional, program.argv[0])
    elif program is not None and program.kind == "module":
        imported = _imported([], folder, with_optional, f"import {program.argv[0]}.__main__")
    else:
        imported = _imported([folder / word for word in command if word.endswith(".py")][:1], folder, with_optional)
    modules = {name.partition(".")[0] for name in imported}
    table = OWN_MODULES if modules & OWN_MODULES.keys() else LIBRARIES
    return {table[module] for module in modules & table.keys()}


def _imported(scripts: list[Path], folder: Path, with_optional: bool, code: str = "") -> set[str]:
    """Return the dotted names that ``scripts`` and ``code`` import, and those that their local modules import.

    ``with_optional``: also what those modules import inside a block, such as a function or a ``try``."""
    roots, found = [folder, *(script.parent for script in scripts)], set[str]()
    seen, sources = set(scripts), [(folder, code.encode()), *((file.parent, file.read_bytes()) for file in scripts if file.is_file())]
    own_sources = len(sources)
    for index, (here, source) in enumerate(sources):  # the list grows while we walk it
        for level, parts in _imports(source, in_blocks=with_optional or index < own_sources):
            found.update(() if level else [".".join(parts)])
            for root in [here.joinpath(*[".."] * (level - 1))] if level else roots:
                stems = [root.joinpath(*parts[: depth + 1]).resolve() for depth in range(len(parts))]
                for file in {file for stem in stems for file in (Path(f"{stem}.py"), stem / "__init__.py") if file.is_file()} - seen:
                    seen.add(file)
                    sources.append((file.parent, file.read_bytes()))
    return found


def _imports(source: bytes, in_blocks: bool) -> Iterator[tuple[int, list[str]]]:
    """Yield the number of leading dots and the parts of each imported name."""
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError):  # the job reports that, or has a newer Python
        return
    for node in ast.walk(tree) if in_blocks else tree.body:
        if isinstance(node, ast.Import):
            yield from ((0, alias.name.split(".")) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.level, [*(node.module.split(".") if node.module else ()), alias.name]) for alias in node.names)
