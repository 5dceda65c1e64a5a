"""Reads from a program's source what it imports and which variables it sets.

The result only chooses what to preload.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from keepstep.command.program import PythonProgram

# The second is in a function, so it may run later than the code that follows it.
IMPORTS = ("import", "late import")
MAX_FILES = 300  # of the program, which we read


class ImportAction(NamedTuple):
    """An import, or a change of the environment."""

    kind: str  # one of IMPORTS, "set", "default" or "unknown"
    name: str  # of the package or the variable
    value: str | None  # None if unknown; the full name for an import
    file: Path | None  # None for the code of ``python -c``
    line: int


class ImportScan:
    """Walks once through a program and its own modules, which are in ``folders``.

    ``with_optional``: also read the blocks of those modules, such as a function or a ``try``."""

    def __init__(self, folders: list[str], with_optional: bool = True) -> None:
        self._folders = folders
        self._with_optional = with_optional
        self._seen: set[Path] = set()
        self._texts: list[bytes] = []

    def find_quoted_names(self, program: PythonProgram) -> set[str]:
        """Return the names that the program has in quotes, such as those of the variables that it
        reads.
        """
        list(self.read_program(program))
        return {
            name.decode()
            for text in self._texts
            for name in re.findall(rb"""["'](\w+)["']""", text)
        }

    def read_program(self, program: PythonProgram) -> Iterator[ImportAction]:
        """Yield the program's imports and changes of the environment, in order.

        Those of its own modules come at the point of their import.
        """
        if program.kind == "code":
            yield from self._read_source(program.argv[0], None, in_blocks=True)
        elif program.kind == "module":
            for path in _sources(f"{program.argv[0]}.__main__", self._folders):
                yield from self.read_file(path, self._with_optional)
        else:
            path = Path(program.argv[0])
            yield from self.read_file(path / "__main__.py" if path.is_dir() else path)

    def read_file(self, path: Path, in_blocks: bool = True) -> Iterator[ImportAction]:
        if path in self._seen or len(self._seen) >= MAX_FILES:
            return
        self._seen.add(path)
        try:
            source = path.read_bytes()
        except OSError:  # the program's start will report it
            return
        yield from self._read_source(source, path, in_blocks)

    def _read_source(
        self, source: str | bytes, path: Path | None, in_blocks: bool
    ) -> Iterator[ImportAction]:
        self._texts.append(source.encode(errors="replace") if isinstance(source, str) else source)
        try:
            nodes = parse_import_actions(source, in_blocks)
        except (SyntaxError, ValueError, RecursionError):
            # The job reports that, or has a newer Python.
            return
        for node, is_late in nodes:
            line = getattr(node, "lineno", 0)
            for kind, variable, value in _assignments(node):
                yield ImportAction(kind, variable, value, path, line)
            if _changes_unknown(node):
                yield ImportAction("unknown", "", None, path, line)
            for module, level in _imports(node):
                roots = (
                    [str(folder) for folder in path.parents[level - 1 : level]]
                    if level and path
                    else self._folders
                )
                sources = _sources(module, roots)
                for own in sources:
                    yield from self.read_file(own, self._with_optional)
                if not sources and not level:
                    yield ImportAction(
                        "late import" if is_late else "import",
                        module.partition(".")[0],
                        module,
                        path,
                        line,
                    )


@lru_cache(MAX_FILES)  # a launcher scans its program several times
def parse_import_actions(source: str | bytes, in_blocks: bool) -> list[tuple[ast.AST, bool]]:
    """Return the nodes that import or change something, and whether each is in a function."""
    tree = ast.parse(source)
    nodes = _walk_in_order(tree, False) if in_blocks else ((node, False) for node in tree.body)
    return [
        (node, is_late)
        for node, is_late in nodes
        if _imports(node) or any(_assignments(node)) or _changes_unknown(node)
    ]


def _walk_in_order(node: ast.AST, in_function: bool) -> Iterator[tuple[ast.AST, bool]]:
    """Yield each node, and whether it is in a function."""
    for child in ast.iter_child_nodes(node):
        yield child, in_function
        yield from _walk_in_order(
            child,
            in_function or isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda),
        )


def _imports(node: ast.AST) -> list[tuple[str, int]]:
    """Return the imported modules, each with its number of leading dots."""
    if isinstance(node, ast.Import):
        return [(alias.name, 0) for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        within = f"{node.module}." if node.module else ""
        return [
            *([(node.module, node.level)] if node.module else []),
            *((within + alias.name, node.level) for alias in node.names),
        ]
    return []


def _assignments(node: ast.AST) -> Iterator[tuple[str, str, str | None]]:
    """Yield assignments to environment variables whose names are literals in the code."""
    if isinstance(node, ast.Assign):
        for target in node.targets:
            if (
                isinstance(target, ast.Subscript)
                and _is_environ(target.value)
                and (name := _text(target.slice))
            ):
                yield "set", name, _text(node.value)
    if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
        return
    method = node.func.attr
    given = node.args
    pairs: list[tuple[ast.AST | None, ast.AST]] = []
    if len(given) == 2 and (
        method == "putenv" or (method == "setdefault" and _is_environ(node.func.value))
    ):
        pairs = [(given[0], given[1])]
    if method == "update" and _is_environ(node.func.value):
        pairs = [(ast.Constant(word.arg), word.value) for word in node.keywords]
        pairs += [
            pair
            for one in given
            if isinstance(one, ast.Dict)
            for pair in zip(one.keys, one.values, strict=True)
        ]
    yield from (
        ("default" if method == "setdefault" else "set", name, _text(value))
        for key, value in pairs
        if (name := _text(key))
    )


def _changes_unknown(node: ast.AST) -> bool:
    """Whether the node may change the module path, what an import builds, or variables that
    ``_assignments`` cannot name.
    """
    match node:
        case ast.Subscript(value=owner, ctx=ast.Del()) | ast.AugAssign(target=owner):
            return _is_environ(owner)
        case ast.Subscript(value=owner, slice=key, ctx=ast.Store()):
            return _is_environ(owner) and not _text(key)
        case ast.Call(func=ast.Attribute(value=owner, attr="update" | "setdefault" | "pop")):
            return _is_environ(owner) and not any(_assignments(node))
        case (
            ast.Name(id="load_dotenv")
            | ast.Attribute(attr="load_dotenv")
            | ast.Attribute(value=ast.Name(id="sys"), attr="path")
        ):
            return True
        case ast.Attribute(attr="set_default_dtype" | "set_default_device" | "chdir"):
            return True
    return False


def _is_environ(node: ast.AST) -> bool:
    return (isinstance(node, ast.Attribute) and node.attr == "environ") or (
        isinstance(node, ast.Name) and node.id == "environ"
    )


def _text(node: ast.AST | None) -> str | None:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else None


def _sources(module: str, roots: list[str]) -> list[Path]:
    """Return the program's own files that an import runs, from the outermost package to
    the module.
    """
    names = accumulate(module.split("."), "{}.{}".format)
    return [path for name in names if (path := _source(name, roots)) is not None]


def _source(module: str, roots: list[str]) -> Path | None:
    """Return the program's own file for a module, if there is one."""
    for root in roots:
        stem = Path(root, *module.split("."))
        for path in (stem / "__init__.py", stem.with_name(f"{stem.name}.py")):
            if path.is_file():
                return path
    return None
