"""Reads from a program's source what it imports and which variables it sets.

The result only chooses what to preload.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from keepstep.command.program import PythonProgram

# A "late import" is inside a function, so it may run later than the code that follows it.
IMPORTS = ("import", "late import")
MAX_FILES = 300  # we read at most so many of the program's files


class ImportAction(NamedTuple):
    """An import, or a change of the environment."""

    kind: str  # one of IMPORTS, "set", "default" or "unknown"
    name: str  # the top-level package, or the environment variable
    value: str | None  # None if unknown; the full name for an import
    file: Path | None  # None for the code of ``python -c``
    line: int


class ImportScan:
    """Walks once through a program and its own modules, which are in ``folders``.

    Without ``with_optional``, it reads only the top-level statements of those modules, and skips
    what is inside a function, a ``try`` or another block.
    """

    def __init__(self, folders: list[str], with_optional: bool = True) -> None:
        self._folders = folders
        self._with_optional = with_optional
        self._visited_files: set[Path] = set()

    def read_program(self, program: PythonProgram) -> Iterator[ImportAction]:
        """Yield the program's imports and changes of the environment, in order.

        Those of its own modules come at the point of their import.
        """
        # The program is `python -c CODE`, `python -m MODULE` or `python PATH`. ``argv[0]`` is that
        # code, module or path.
        if program.kind == "code":
            yield from self._read_source(program.argv[0], None, in_blocks=True)
        elif program.kind == "module":
            for path in _find_local_files(f"{program.argv[0]}.__main__", self._folders):
                yield from self.read_file(path, self._with_optional)
        else:
            path = Path(program.argv[0])
            yield from self.read_file(path / "__main__.py" if path.is_dir() else path)

    def read_file(self, path: Path, in_blocks: bool = True) -> Iterator[ImportAction]:
        """Yield the actions of one file, unless the scan has already read it.

        ``in_blocks``: also those inside functions and other blocks.
        """
        if path in self._visited_files or len(self._visited_files) >= MAX_FILES:
            return
        self._visited_files.add(path)
        try:
            source = path.read_bytes()
        except OSError:  # the program's start will report it
            return
        yield from self._read_source(source, path, in_blocks)

    def _read_source(
        self, source: str | bytes, path: Path | None, in_blocks: bool
    ) -> Iterator[ImportAction]:
        """Yield the actions of one source text, and follow its imports of the program's own files.

        ``path`` is None for the code of ``python -c``. An action of the kind "unknown" may affect
        later imports in a way that the scan cannot follow.
        """
        try:
            nodes = parse_import_actions(source, in_blocks)
        except (SyntaxError, ValueError, RecursionError):
            # The job will report the error itself, or it runs a newer Python that accepts the code.
            return
        for node, is_late in nodes:
            line = getattr(node, "lineno", 0)
            for kind, variable, value in _environment_assignments(node):
                yield ImportAction(kind, variable, value, path, line)
            if _has_unknown_effect(node):
                yield ImportAction("unknown", "", None, path, line)
            for module, leading_dots in _imported_modules(node):
                is_relative = leading_dots > 0
                if is_relative and path:
                    # One dot means the file's folder. The slice is empty for too many dots.
                    roots = [
                        str(folder) for folder in path.parents[leading_dots - 1 : leading_dots]
                    ]
                else:
                    roots = self._folders
                local_files = _find_local_files(module, roots)
                for local_file in local_files:
                    yield from self.read_file(local_file, self._with_optional)
                if not local_files and not is_relative:  # so it is a library
                    kind = "late import" if is_late else "import"
                    package = module.partition(".")[0]
                    yield ImportAction(kind, package, module, path, line)


@lru_cache(MAX_FILES)  # a launcher scans its program several times
def parse_import_actions(source: str | bytes, in_blocks: bool) -> list[tuple[ast.AST, bool]]:
    """Return the nodes that import or change something, and whether each is in a function."""
    tree = ast.parse(source)
    if in_blocks:
        nodes = _walk_in_order(tree, in_function=False)
    else:
        nodes = ((node, False) for node in tree.body)
    return [
        (node, is_late)
        for node, is_late in nodes
        if _imported_modules(node)
        or any(_environment_assignments(node))
        or _has_unknown_effect(node)
    ]


def _walk_in_order(node: ast.AST, in_function: bool) -> Iterator[tuple[ast.AST, bool]]:
    """Yield each node, and whether it is in a function."""
    for child in ast.iter_child_nodes(node):
        yield child, in_function
        yield from _walk_in_order(
            child,
            in_function or isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda),
        )


def _imported_modules(node: ast.AST) -> list[tuple[str, int]]:
    """Return the imported modules, each with its number of leading dots."""
    if isinstance(node, ast.Import):
        return [(alias.name, 0) for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        # Each imported name may be a submodule.
        modules = [alias.name for alias in node.names]
        if node.module:
            modules = [node.module, *(f"{node.module}.{name}" for name in modules)]
        return [(module, node.level) for module in modules]
    return []


def _environment_assignments(node: ast.AST) -> Iterator[tuple[str, str, str | None]]:
    """Yield (kind, name, value) for each environment variable that the node sets.

    Only names that are string literals count. ``kind`` is "set", or "default" for ``setdefault``.
    ``value`` is None unless it is a string literal.
    """
    # There are three forms: `os.environ[name] = value`, a call of `putenv` or `setdefault`, and
    # `os.environ.update` with keywords or a dict.
    if isinstance(node, ast.Assign):
        for target in node.targets:
            if isinstance(target, ast.Subscript) and _is_environ(target.value):
                name = _string_literal(target.slice)
                if name:
                    yield "set", name, _string_literal(node.value)
    if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
        return
    method = node.func.attr
    is_environ_method = _is_environ(node.func.value)
    sets_one_variable = method == "putenv" or (method == "setdefault" and is_environ_method)
    pairs: list[tuple[ast.AST | None, ast.AST]] = []
    if sets_one_variable and len(node.args) == 2:
        pairs = [(node.args[0], node.args[1])]
    if method == "update" and is_environ_method:
        pairs = [(ast.Constant(keyword.arg), keyword.value) for keyword in node.keywords]
        for argument in node.args:
            if isinstance(argument, ast.Dict):
                pairs += zip(argument.keys, argument.values, strict=True)
    kind = "default" if method == "setdefault" else "set"
    for key, value in pairs:
        name = _string_literal(key)
        if name:
            yield kind, name, _string_literal(value)


def _has_unknown_effect(node: ast.AST) -> bool:
    """Return whether the node may affect later imports in a way that the scan cannot follow.

    It may change the module path, torch's defaults for the tensors that an import builds, or
    environment variables that ``_environment_assignments`` cannot name.
    """
    match node:
        # `del os.environ[...]` or `os.environ |= ...`
        case ast.Subscript(value=owner, ctx=ast.Del()) | ast.AugAssign(target=owner):
            return _is_environ(owner)
        # `os.environ[name] = ...` with a computed name
        case ast.Subscript(value=owner, slice=key, ctx=ast.Store()):
            return _is_environ(owner) and not _string_literal(key)
        case ast.Call(func=ast.Attribute(value=owner, attr="update" | "setdefault" | "pop")):
            return _is_environ(owner) and not any(_environment_assignments(node))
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


def _string_literal(node: ast.AST | None) -> str | None:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else None


def _find_local_files(module: str, roots: list[str]) -> list[Path]:
    """Return the program's own files that importing ``module`` runs, outermost package first."""
    names = accumulate(module.split("."), "{}.{}".format)  # a, a.b, a.b.c
    paths = [_find_local_file(name, roots) for name in names]
    return [path for path in paths if path is not None]


def _find_local_file(module: str, roots: list[str]) -> Path | None:
    """Return the program's own file for a module, if there is one."""
    for root in roots:
        stem = Path(root, *module.split("."))
        for path in (stem / "__init__.py", stem.with_name(f"{stem.name}.py")):
            if path.is_file():
                return path
    return None
