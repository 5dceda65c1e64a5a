"""Decide whether a program needs a new interpreter, because it would notice the modules that the launcher has already imported.

We decide once, before the first rank starts. Three things need one: Python options, a module of the program with the name of a loaded one,
and a variable that the program sets before it imports the library that reads it. If in doubt, the answer is yes: that is slower but never
wrong.
"""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Iterator, Mapping
from importlib.machinery import BuiltinImporter, FrozenImporter, PathFinder
from itertools import accumulate
from pathlib import Path
from types import ModuleType

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.rank.program import Program

_ROWS = FRAMEWORKS.values()
_LIBRARIES = ("numpy", *(library for row in _ROWS for library in row.read_at_import))
_BRINGS = {library: ("numpy", *row.read_at_import) for row in _ROWS for library in row.read_at_import}
# By the begin of a variable's name: the libraries that read it while they are imported.
READ_AT_IMPORT: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(("OMP_", "MKL_", "KMP_", "GOMP_", "OPENBLAS_", "BLIS_", "NUMEXPR_", "DNNL_", "ONEDNN_"), _LIBRARIES),
    **{prefix: (library,) for row in _ROWS for library, prefixes in row.read_at_import.items() for prefix in prefixes},
    "NPY_": ("numpy",),
}
READ_LATER = {name for row in _ROWS for name in row.read_later}
# One that always runs, one under a condition, and one in a function, which may run later than the code that follows it.
IMPORTS = ("import", "optional import", "late import")
MAX_FILES = 300  # of the program, which we read


def cold_start_reason(program: Program, loaded: Mapping[str, ModuleType], environment: Mapping[str, str]) -> str | None:
    """Return what a fork would get wrong, as part of a sentence; None if nothing. ``loaded``: the launcher's ``sys.modules``."""
    unbuffered = getattr(sys.stdout, "write_through", False)
    flags = [flag for flag in program.flags if flag.strip("-u") or not unbuffered]
    if flags:
        return f"the command passes {' '.join(flags)} to Python"
    folders = own_folders(program, environment)
    return shadowed_module(folders, loaded) or _sets_too_late(program, folders, loaded, environment)


def own_folders(program: Program, environment: Mapping[str, str]) -> list[str]:
    """Return the folders in which the program finds its own modules."""
    first = program.path0()
    given = environment.get("PYTHONPATH", "").split(os.pathsep)
    return [os.path.abspath(folder) for folder in ([first] if first is not None else []) + [one for one in given if one]]


def shadowed_module(folders: list[str], loaded: Mapping[str, ModuleType]) -> str | None:
    """Find a loaded module for which a new interpreter would import a different file."""
    for name, module in list(loaded.items()):
        spec = getattr(module, "__spec__", None)
        if "." in name or spec is None or spec.name != name or spec.loader in (BuiltinImporter, FrozenImporter):
            continue
        found = PathFinder.find_spec(name, folders)
        if found is None or found.loader is None or found.origin is None:  # a folder without __init__.py has the lowest priority
            continue
        if spec.origin is None or os.path.realpath(found.origin) != os.path.realpath(spec.origin):
            return f"{os.path.relpath(found.origin)} has the same name as a module that KeepStep preloads; rename it to start faster"
    return None


def _sets_too_late(program: Program, folders: list[str], loaded: Mapping[str, ModuleType], environment: Mapping[str, str]) -> str | None:
    """Find a variable that the program sets before it imports the library that reads it."""
    imported: set[str] = set()
    for kind, name, value, where in early_acts(program, folders):
        if kind in IMPORTS:
            imported |= set() if kind == "late import" else {name, *_BRINGS.get(name, ())}
            continue
        readers = next((readers for begin, readers in READ_AT_IMPORT.items() if name.startswith(begin)), ())
        no_change = environment.get(name) == value or (kind == "default" and name in environment)
        reader = next((one for one in readers if one in loaded and one not in imported), None)
        if reader is not None and not no_change and name not in READ_LATER:
            return f"{where} sets {name} before it imports {reader}; set it in `env` of the job instead to start faster"
    return None


# Kind (one of IMPORTS, "set", "default" or "unknown"), name, value (None if unknown; the full name for an import), place in the code.
Act = tuple[str, str, str | None, str]


def early_acts(program: Program, folders: list[str]) -> Iterator[Act]:
    """Yield the program's imports and environment changes in order."""
    if program.kind == "code":
        yield from _acts(program.argv[0], "the command", None, folders, set())
        return
    if program.kind == "module":
        paths = _sources(f"{program.argv[0]}.__main__", folders)
    else:
        paths = [path / "__main__.py" if (path := Path(program.argv[0])).is_dir() else path]
    read: set[Path] = set()
    for path in paths:
        yield from _acts_of_file(path, folders, read)


def _acts_of_file(path: Path, folders: list[str], read: set[Path]) -> Iterator[Act]:
    if path in read or len(read) >= MAX_FILES:
        return
    read.add(path)
    try:
        source = path.read_bytes()
    except OSError:  # the program's start will report it
        return
    yield from _acts(source, os.path.relpath(path), path, folders, read)


def _acts(source: str | bytes, name: str, path: Path | None, folders: list[str], read: set[Path]) -> Iterator[Act]:
    """Yield the program's imports and environment changes in order, including those of its own modules at the point of their import."""
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError):
        return
    for node, doubt in _in_order(tree, 0):
        for kind, variable, value in _assignments(node):
            yield kind, variable, value, f"{name}:{getattr(node, 'lineno', 0)}"
        if _changes_unknown(node):
            yield "unknown", "", None, name
        for module, level in _imports(node):
            roots = [str(path.parents[level - 1])] if level and path is not None else folders
            for own in (sources := _sources(module, roots)):
                for act in _acts_of_file(own, folders, read):
                    yield ("optional import", *act[1:]) if doubt and act[0] == "import" else act
            if not sources and not level:
                yield IMPORTS[doubt], module.partition(".")[0], module, name


def _in_order(node: ast.AST, doubt: int) -> Iterator[tuple[ast.AST, int]]:
    """Yield each node with the index in IMPORTS that an import would have there."""
    for child in ast.iter_child_nodes(node):
        yield child, doubt
        is_function = isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
        yield from _in_order(child, 2 if is_function else max(doubt, isinstance(child, ast.If | ast.Match | ast.ExceptHandler)))


def _imports(node: ast.AST) -> list[tuple[str, int]]:
    """Return the imported modules, each with its number of leading dots."""
    if isinstance(node, ast.Import):
        return [(alias.name, 0) for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        within = f"{node.module}." if node.module else ""
        return [*([(node.module, node.level)] if node.module else []), *((within + alias.name, node.level) for alias in node.names)]
    return []


def _assignments(node: ast.AST) -> Iterator[tuple[str, str, str | None]]:
    """Yield assignments to environment variables whose names are literals in the code."""
    if isinstance(node, ast.Assign):
        for target in node.targets:
            if isinstance(target, ast.Subscript) and _is_environ(target.value) and (name := _text(target.slice)):
                yield "set", name, _text(node.value)
    if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
        return
    method, given = node.func.attr, node.args
    pairs: list[tuple[ast.AST | None, ast.AST]] = []
    if len(given) == 2 and (method == "putenv" or (method == "setdefault" and _is_environ(node.func.value))):
        pairs = [(given[0], given[1])]
    if method == "update" and _is_environ(node.func.value):
        pairs = [(ast.Constant(word.arg), word.value) for word in node.keywords]
        pairs += [pair for one in given if isinstance(one, ast.Dict) for pair in zip(one.keys, one.values, strict=True)]
    yield from (("default" if method == "setdefault" else "set", name, _text(value)) for key, value in pairs if (name := _text(key)))


def _changes_unknown(node: ast.AST) -> bool:
    """Whether the node may change the module path, what an import builds, or variables that ``_assignments`` cannot name."""
    match node:
        case ast.Subscript(value=owner, ctx=ast.Del()) | ast.AugAssign(target=owner):
            return _is_environ(owner)
        case ast.Subscript(value=owner, slice=key, ctx=ast.Store()):
            return _is_environ(owner) and not _text(key)
        case ast.Call(func=ast.Attribute(value=owner, attr="update" | "setdefault" | "pop")):
            return _is_environ(owner) and not any(_assignments(node))
        case ast.Name(id="load_dotenv") | ast.Attribute(attr="load_dotenv") | ast.Attribute(value=ast.Name(id="sys"), attr="path"):
            return True
        case ast.Attribute(attr="set_default_dtype" | "set_default_device" | "chdir"):
            return True
    return False


def _is_environ(node: ast.AST) -> bool:
    return (isinstance(node, ast.Attribute) and node.attr == "environ") or (isinstance(node, ast.Name) and node.id == "environ")


def _text(node: ast.AST | None) -> str | None:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else None


def _sources(module: str, roots: list[str]) -> list[Path]:
    """Return the program's own files that an import runs, from the outermost package to the module."""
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
