"""Finds the private names of other libraries in our code. ``python -m tests.private_names FOLDER ...`` lists them.

This is a scan of syntax. It misses a name that is computed, and one that we also use for something of our own.
"""

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

PRIVATE = re.compile(r"_[A-Za-z]\w*")
PUBLIC_IN_PYTHON = {"_asdict", "_exit", "_fields", "_make", "_replace"}


def find_private_names(*folders: Path) -> dict[str, set[Path]]:
    """Return the private names that the code in these folders uses but does not define, each with its files."""
    used = defaultdict(set)
    defined = set(PUBLIC_IN_PYTHON)
    for folder in folders:
        for file in folder.rglob("*.py"):
            for node in ast.walk(ast.parse(file.read_text())):
                defined.update(_list_defined(node))
                for name in filter(PRIVATE.fullmatch, _list_used(node)):
                    used[name].add(file)
    return {name: files for name, files in sorted(used.items()) if name not in defined}


def _list_defined(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) | ast.Name(name, ast.Store()):
            yield name
        case ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
            yield name


def _list_used(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Attribute(_, name) | ast.keyword(str(name)):
            yield name
        case ast.alias(path) | ast.ImportFrom(str(path)) | ast.Constant(str(path)) if re.fullmatch(r"[\w.]+", path):
            yield from path.split(".")


if __name__ == "__main__":
    for name, files in find_private_names(*map(Path, sys.argv[1:])).items():
        print(name, *sorted(files))
