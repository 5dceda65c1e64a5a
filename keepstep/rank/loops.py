"""Analyzes a script's loops: is there work after ``run.step()``, does a restart repeat the whole loop, which loops make stages? PURE."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

Lines = tuple[int, int]  # first and last line
NEGLIGIBLE_CALLS = frozenset({
    "print", "len", "int", "float", "str", "round", "min", "max", "sum", "abs", "range", "next", "format", "item", "append", "flush",
    "update", "debug", "info", "warning", "error", "log", "set_postfix", "set_description", "time", "perf_counter", "monotonic", "sleep",
})  # fmt: skip  # calls that may be lost in a failure
POSITION_NAMES = frozenset({"steps", "step", "epoch"})  # attributes of run, data and the result of restore
_parse = lru_cache(maxsize=8)(ast.parse)  # a restart asks twice


def work_after(source: str, line: int) -> tuple[list[Lines], bool]:
    """Return (work that runs after the statement at ``line``, whether that statement is inside a loop of its function).

    Loop conditions do not count, nor does anything after the outermost loop, because a restart still runs it.
    """
    inside = _path_in_function(source, line)
    loops = [i for i, node in enumerate(inside) if isinstance(node, ast.For | ast.AsyncFor | ast.While)]
    outermost = loops[0] if loops else 0
    after = (s for i in range(len(inside) - 1, outermost, -1) for s in _siblings_after(inside[i - 1], inside[i]))
    return [(s.lineno, s.end_lineno or s.lineno) for s in after if s.lineno > line and _does_work(s)], bool(loops)


def surroundings(source: str, line: int) -> tuple[int, dict[int, list[str]]]:
    """Return (a line that stands for the statement at ``line``, the variables of each loop around it by the loop's line).

    The branches of an ``if`` with ``else``, or of a ``try``, share one line, because a restart may take the other branch.
    """
    inside = _path_in_function(source, line)
    choices = (
        node.lineno for node in inside if (isinstance(node, ast.If) and node.orelse) or (isinstance(node, ast.Try) and node.handlers)
    )
    loops = [node for node in inside if isinstance(node, ast.For) and not _uses_position(node.iter, set())]
    return next(choices, line), {loop.lineno: [node.id for node in ast.walk(loop.target) if isinstance(node, ast.Name)] for loop in loops}


class Epochs(NamedTuple):
    """A loop over batches inside one over epochs, with work after the inner one. ``*_call`` are indices of calls."""

    loop_call: int
    loop: range  # lines of the inner loop
    counter: str  # the variable of the inner loop if that runs over a range, else ""
    work_call: int
    work: range  # lines


def find_epochs(calls: Sequence[tuple[str, int, Collection[int]]], even_without_work: bool = False) -> Epochs | None:
    """``calls`` lead to ``run.step``, innermost first: (source, line, lines of loops over stages). Return None for any other shape.

    ``even_without_work``: also return a ``for`` over epochs that has none. Its ``work`` is empty."""
    inner: tuple[int, range, str] | None = None
    work: list[tuple[int, range]] = []
    for number, (source, line, over_stages) in enumerate(calls):
        path = _path_in_function(source, line)
        for parent, child in zip(path[-2::-1], path[:0:-1], strict=True):
            if inner is not None:
                work += [(number, _lines(after)) for after in _siblings_after(parent, child) if _changes_anything(after)]
            if isinstance(parent, ast.For | ast.While):
                if parent.lineno in over_stages:
                    return None
                if inner is not None:
                    lines = [found for call, found in work if call == work[-1][0]]
                    if work:
                        return Epochs(*inner, work[-1][0], range(lines[0].start, lines[-1].stop))
                    is_counted = even_without_work and isinstance(parent, ast.For)
                    return Epochs(*inner, inner[0], range(inner[1].start, inner[1].start)) if is_counted else None
                counts = isinstance(parent, ast.For) and _name(parent.iter) == "range"
                inner = number, _lines(parent), getattr(getattr(parent, "target", None), "id", "") if counts else ""
    return None


def _lines(statement: ast.stmt) -> range:
    return range(statement.lineno, (statement.end_lineno or statement.lineno) + 1)


def _changes_anything(statement: ast.stmt) -> bool:
    return _does_work(statement) or any(isinstance(node, ast.AugAssign) for node in ast.walk(statement))


def _path_in_function(source: str, line: int) -> list[ast.AST]:
    path = _path(_parse(source), line)
    function = max((i for i, node in enumerate(path) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)), default=0)
    return path[function:]


def _path(tree: ast.Module, line: int) -> list[ast.AST]:
    """Return the nodes from the module down to the innermost statement at ``line``."""
    path: list[ast.AST] = [tree]
    while True:
        inner = next((s for s in _statements(path[-1]) if s.lineno <= line <= (s.end_lineno or s.lineno)), None)
        if inner is None:
            return path
        path.append(inner)


def _statements(node: ast.AST) -> Iterator[ast.stmt]:
    """Yield the statements directly inside a node, including those in ``except`` and ``case`` blocks."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child
        elif isinstance(child, ast.excepthandler | ast.match_case):
            yield from _statements(child)


def _siblings_after(parent: ast.AST, child: ast.AST) -> Sequence[ast.stmt]:
    """Return the statements after ``child`` in the same block."""
    for block in (getattr(parent, name, None) for name in ("body", "orelse", "finalbody")):
        if isinstance(block, list) and child in block:
            return block[block.index(child) + 1 :]
    return ()


def _does_work(statement: ast.stmt) -> bool:
    return any(isinstance(node, ast.Call) and _name(node) not in NEGLIGIBLE_CALLS for node in ast.walk(statement))


def repeats_fully(source: str, line: int, over_stages: Collection[int] = ()) -> int | None:
    """Return the line of the outermost loop around ``line`` if a restart runs all of it again, else None.

    A loop takes the restored step into account if ``run.steps``, or a variable computed from it, is in its ``range`` or ends the loop.
    ``over_stages`` has the lines of loops that are meant to run again.
    """
    tree = _parse(source)
    outermost = next((node for node in _path(tree, line) if isinstance(node, ast.For | ast.While) and node.lineno not in over_stages), None)
    if not isinstance(outermost, ast.For) or not any(_name(node) == "range" for node in ast.walk(outermost.iter)):
        return None
    assignments = [node for node in ast.walk(tree) if isinstance(node, ast.Assign) and _uses_position(node.value, set())]
    aware = {name for node in assignments for name in _targets(node)}
    inside = list(ast.walk(outermost))
    ends = [node.test for node in inside if isinstance(node, ast.If) and any(isinstance(n, ast.Break | ast.Return) for n in node.body)]
    ends += [node.test for node in inside if isinstance(node, ast.While)]
    return None if any(_uses_position(expression, aware) for expression in (outermost.iter, *ends)) else outermost.lineno


def _uses_position(expression: ast.expr, aware: set[str]) -> bool:
    called = {id(node.func) for node in ast.walk(expression) if isinstance(node, ast.Call)}  # ``optimizer.step()`` does not count
    return any(
        (isinstance(node, ast.Attribute) and node.attr in POSITION_NAMES and id(node) not in called)
        or (isinstance(node, ast.Name) and node.id in aware)
        for node in ast.walk(expression)
    )


def _targets(assignment: ast.Assign) -> Iterator[str]:
    return (node.id for target in assignment.targets for node in ast.walk(target) if isinstance(node, ast.Name))


def _name(node: ast.AST) -> str:
    return str(getattr(node.func, "attr", getattr(node.func, "id", ""))) if isinstance(node, ast.Call) else ""
