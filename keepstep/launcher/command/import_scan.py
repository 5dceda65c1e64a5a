"""Reads from a program's source which libraries it imports.

The result only chooses what to preload, and the default of a job's ``framework``.
"""

from __future__ import annotations

import ast
import zipfile
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from keepstep.launcher.command.program import PythonProgram

MAX_FILES = 300  # we read at most so many of the program's files
MAX_SOURCE_BYTES = 1024 * 1024  # of each


class LibraryImport(NamedTuple):
    """An import of a module that is not one of the program's own files."""

    module: str  # a dotted name, which may end with a member of a module
    is_late: bool  # it is inside a function, so it may run later than the code that follows it

    @property
    def package(self) -> str:
        return self.module.partition(".")[0]


class ImportScan:
    """Walks once through a program and its own modules, which are in ``folders``.

    Without ``with_optional``, it reads only the top-level statements of those modules, and skips
    what is inside a function, a ``try`` or another block. All paths are relative to ``root``, which
    may be an archive.
    """

    def __init__(
        self, folders: list[str], with_optional: bool = True, root: Path | zipfile.Path = Path()
    ) -> None:
        self._root = root
        self._folders = folders
        self._with_optional = with_optional
        self._visited_files: set[Path] = set()

    def read_program(self, program: PythonProgram) -> Iterator[LibraryImport]:
        """Yield the program's imports of libraries, in order.

        Those of its own modules come at the point of their import.
        """
        # The program is `python -c CODE`, `python -m MODULE` or `python PATH`. ``argv[0]`` is that
        # code, module or path.
        if program.kind == "code":
            yield from self._read_source(program.argv[0], None, in_blocks=True)
        elif program.kind == "module":
            for path in self._find_local_files(f"{program.argv[0]}.__main__", self._folders):
                yield from self.read_file(path, self._with_optional)
        else:
            path = Path(program.argv[0])
            yield from self.read_file(
                path / "__main__.py" if (self._root / str(path)).is_dir() else path
            )

    def read_file(self, path: Path, in_blocks: bool = True) -> Iterator[LibraryImport]:
        """Yield the imports of one file, unless the scan has already read it.

        ``in_blocks``: also those inside functions and other blocks.
        """
        if path in self._visited_files or len(self._visited_files) >= MAX_FILES:
            return
        self._visited_files.add(path)
        try:
            with (self._root / str(path)).open("rb") as file:
                source = file.read(MAX_SOURCE_BYTES)
        except OSError:  # the program's start will report it
            return
        yield from self._read_source(source, path, in_blocks)

    def _read_source(
        self, source: str | bytes, path: Path | None, in_blocks: bool
    ) -> Iterator[LibraryImport]:
        """Yield the imports of one source text, and follow those of the program's own files.

        ``path`` is None for the code of ``python -c``.
        """
        try:
            tree = ast.parse(source)
            if in_blocks:
                nodes = list(_walk_in_order(tree, in_function=False))
            else:
                nodes = [(node, False) for node in tree.body]
        except (SyntaxError, ValueError, RecursionError, MemoryError):
            # The job will report the error itself, or it runs a newer Python that accepts the code.
            return
        for node, is_late in nodes:
            for module, leading_dots in _imported_modules(node):
                is_relative = leading_dots > 0
                if is_relative and path:
                    # One dot means the file's folder. The slice is empty for too many dots.
                    roots = [
                        str(folder) for folder in path.parents[leading_dots - 1 : leading_dots]
                    ]
                else:
                    roots = self._folders
                local_files = self._find_local_files(module, roots)
                for local_file in local_files:
                    yield from self.read_file(local_file, self._with_optional)
                if not local_files and not is_relative:  # so it is a library
                    yield LibraryImport(module, is_late)

    def _find_local_files(self, module: str, roots: list[str]) -> list[Path]:
        """Return the own files that importing ``module`` runs, outermost package first."""
        names = accumulate(module.split("."), "{}.{}".format)  # a, a.b, a.b.c
        paths = [self._find_local_file(name, roots) for name in names]
        return [path for path in paths if path is not None]

    def _find_local_file(self, module: str, roots: list[str]) -> Path | None:
        """Return the program's own file for a module, if there is one."""
        for root in roots:
            stem = Path(root, *module.split("."))
            for path in (stem / "__init__.py", stem.with_name(f"{stem.name}.py")):
                if (self._root / str(path)).is_file():
                    return path
        return None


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
