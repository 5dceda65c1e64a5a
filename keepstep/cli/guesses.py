"""Finds the framework of a script for `keepstep run`, and reads its option --gpus."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from keepstep.client.commands import find_python_program
from keepstep.client.errors import BadInput
from keepstep.frameworks.registry import BASES, one_of
from keepstep.launcher.translation import find_tool, rank_command

OWN_MODULES = {row.module: name for name, row in BASES.items() if row.module}
LIBRARIES = {  # they count only if the script imports no framework itself
    **dict.fromkeys(("transformers", "lightning", "pytorch_lightning", "accelerate", "trl", "peft", "diffusers", "timm"), "pytorch"),
    **dict.fromkeys(("keras", "tf_keras"), "tensorflow"),
    **dict.fromkeys(("flax", "optax"), "jax"),
}
TRAINERS = {  # patterns for the names that a script uses
    "transformers": r"(transformers|trl|sentence_transformers)\..*Trainer|trl\.scripts\..*",
    "lightning": r"(pytorch_)?lightning\.(.*\.)?(Trainer|LightningCLI)",
}
_GPUS = re.compile(r"(?:(?P<types>[^:]+):)?(?P<count>[0-9]{1,9})|(?P<only_types>[^:]*[A-Za-z][^:]*)")


def framework_of(command: Sequence[str], folder: Path) -> str:
    """Return the framework that the script imports, directly or through modules in ``folder``. Raises BadInput if there are several."""
    program = find_python_program(rank_command("pytorch", command))
    if program is not None and program.kind == "code":
        imported = _imported([], folder, program.argv[0])
    elif program is not None and program.kind == "module":
        imported = _imported([], folder, f"import {program.argv[0]}.__main__")
    else:
        imported = _imported([folder / word for word in command if word.endswith(".py")][:1], folder)
    modules = {name.partition(".")[0] for name in imported}
    trainers = [trainer for trainer, pattern in TRAINERS.items() if any(re.fullmatch(pattern, name) for name in imported)]
    for table in (OWN_MODULES, LIBRARIES):
        found = sorted({table[module] for module in modules & table.keys()})
        if found == ["pytorch"] and trainers:
            found = trainers
        if len(found) > 1:
            raise BadInput(f"--framework: is required, because the script imports several frameworks; use {one_of(found)}")
        if found:
            return found[0]
    return "pytorch" if find_tool(command) else "plain"


def _imported(scripts: list[Path], folder: Path, code: str = "") -> set[str]:
    """Return the dotted names that ``scripts`` and ``code`` import, and those that their local modules import."""
    roots, found = [folder, *(script.parent for script in scripts)], set[str]()
    seen, sources = set(scripts), [(folder, code.encode()), *((file.parent, file.read_bytes()) for file in scripts if file.is_file())]
    for here, source in sources:  # the list grows while we walk it
        for level, parts in _imports(source):
            found.update(() if level else [".".join(parts)])
            for root in [here.joinpath(*[".."] * (level - 1))] if level else roots:
                stems = [root.joinpath(*parts[: depth + 1]).resolve() for depth in range(len(parts))]
                for file in {file for stem in stems for file in (Path(f"{stem}.py"), stem / "__init__.py") if file.is_file()} - seen:
                    seen.add(file)
                    sources.append((file.parent, file.read_bytes()))
    return found


def _imports(source: bytes) -> Iterator[tuple[int, list[str]]]:
    """Yield the number of leading dots and the parts of each imported name, and of each trainer that is used as in `pl.Trainer`."""
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError):  # the job reports that, or has a newer Python
        return
    aliases: dict[str | None, str] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and node.attr.endswith("Trainer"):
            if module := aliases.get(ast.unparse(node).partition(".")[0]):
                yield 0, [*module.split("."), node.attr]
        elif isinstance(node, ast.Import):
            aliases |= {alias.asname or alias.name.partition(".")[0]: alias.name for alias in node.names}
            yield from ((0, alias.name.split(".")) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.level, [*(node.module.split(".") if node.module else ()), alias.name]) for alias in node.names)


def gpus(text: str) -> dict[str, Any]:
    """Return the resources for `8`, `H100`, `H100:8` or `H100,H200:8`. Raises BadInput."""
    found = _GPUS.fullmatch(text)
    if found is None:
        raise BadInput(f"--gpus: must be COUNT or TYPE:COUNT, such as 8 or H100:8, got {text!r}")
    types = found["types"] or found["only_types"]
    return {"gpus_per_node": int(found["count"] or 1)} | ({"gpu_type": [name.strip() for name in types.split(",")]} if types else {})
