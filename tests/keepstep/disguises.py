"""Renames the identifiers of a training program, and installs it. Neither may change how it resumes."""

from __future__ import annotations

import ast
import builtins
import re
from hashlib import sha256
from pathlib import Path

_PROTOCOL = re.compile(r"__\w+__|.*state_dict|logs")  # Keras passes ``logs`` by name


def rename_identifiers(source: str) -> str:
    """Give meaningless names to variables, parameters, functions and classes, and to the members of classes without a base.

    A name stays if other code may know it: it is imported, is a parameter of a subclass's method, or is passed as a keyword or a string."""
    tree = ast.parse(source)
    variables = _find_variables(tree)
    members = _find_members(tree)
    methods = {node for owner in ast.walk(tree) if isinstance(owner, ast.ClassDef) for node in owner.body}
    for node in ast.walk(tree):
        names = members if isinstance(node, ast.Attribute) or node in methods else variables
        field = {ast.Name: "id", ast.arg: "arg", ast.Attribute: "attr"}.get(type(node), "name")
        if not isinstance(node, ast.alias) and getattr(node, field, None) in names:
            setattr(node, field, _scramble(getattr(node, field)))
        elif isinstance(node, ast.Global | ast.Nonlocal):
            node.names = [_scramble(name) if name in variables else name for name in node.names]
    return ast.unparse(tree)


def _scramble(name: str) -> str:
    return "n" + sha256(name.encode()).hexdigest()[:8]


def _find_variables(tree: ast.AST) -> set[str]:
    nodes = list(ast.walk(tree))
    names = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    parameters = {node.arg for node in nodes if isinstance(node, ast.arg)}
    definitions = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef)}
    kept = set(dir(builtins)) | ((parameters | definitions) & _find_words(tree))
    for node in nodes:
        if isinstance(node, ast.alias):
            kept.add((node.asname or node.name).partition(".")[0])
        elif isinstance(node, ast.Name) and node.id == "globals":
            kept |= definitions
        elif isinstance(node, ast.ClassDef):
            fields = (inner for line in node.body if not isinstance(line, ast.FunctionDef) for inner in ast.walk(line))
            kept |= {field.id for field in fields if isinstance(field, ast.Name)}
            kept |= {inner.arg for inner in ast.walk(node) if isinstance(inner, ast.arg) and node.bases}
    return {name for name in (names | parameters | definitions) - kept if not _PROTOCOL.fullmatch(name)}


def _find_members(tree: ast.AST) -> set[str]:
    """Return the members of classes without a base that only their methods and the variables with their instances use."""
    classes = [node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]
    plain = {node.name: node for node in classes if not node.bases}
    inside = {node for owner in plain.values() for node in ast.walk(owner)}
    instances = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.Call) and ast.unparse(node.value.func) in plain:
            instances |= set(map(ast.unparse, node.targets))
    own = set()
    kept = _find_words(tree)
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            owner = ast.unparse(node.value)
            (own if owner in instances or (owner == "self" and node in inside) else kept).add(node.attr)
    for kind in classes:
        for line in kind.body:
            if kind.bases or not isinstance(line, ast.FunctionDef):
                kept |= set(re.findall(r"\w+", ast.unparse(line)))
    return {name for name in own - kept if not _PROTOCOL.fullmatch(name)}


def _find_words(tree: ast.AST) -> set[str]:
    strings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    return strings | {node.arg for node in ast.walk(tree) if isinstance(node, ast.keyword) and node.arg}


def disguise(program: Path, home: Path) -> Path:
    """Return a renamed copy of a program, in a folder of installed packages below ``home``."""
    copy = home / "site-packages" / program.name
    copy.parent.mkdir(exist_ok=True)
    copy.write_text(rename_identifiers(program.read_text()))
    return copy
