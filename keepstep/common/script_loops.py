"""Reads a script's loops: which make stages, is there work after ``run.step()``, and does a restart
repeat the whole loop?

A name counts by the object that it holds, never by its spelling.
"""

from __future__ import annotations

import ast
import inspect
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.common.user_code import UserFrame
from keepstep.state.arrays import isinstance_by_name

_RUN = "keepstep.run.Run"
_parse = lru_cache(maxsize=8)(ast.parse)


class StageLoop(NamedTuple):
    line: int
    variables: list[str]
    attributes: set[str]  # in the expression that it runs over


class CallSurroundings(NamedTuple):
    """The place of a call in the source, and the loops around it. ``line`` stands for the call.

    The branches of an ``if`` with ``else``, or of a ``try``, share one: a restart may take the
    other.
    """

    source: str | None
    line: int
    loops: list[StageLoop]


def read_surroundings(call: UserFrame) -> CallSurroundings:
    """Describe the place of a call that begins a stage.

    A loop that counts from ``run.steps`` makes no stages.
    """
    source, path = _read(call)
    choices = (
        node.lineno
        for node in path
        if (isinstance(node, ast.If) and node.orelse)
        or (isinstance(node, ast.Try) and node.handlers)
    )
    loops = []
    for loop in path:
        if isinstance(loop, ast.For) and not reads_steps(loop.iter, call.variables):
            names = [node.id for node in ast.walk(loop.target) if isinstance(node, ast.Name)]
            loops.append(
                StageLoop(loop.lineno, names, {node.attr for node in _attributes(loop.iter)})
            )
    return CallSurroundings(source, next(choices, call.line), loops)


def reads_steps(code: ast.AST, variables: Mapping[str, Any]) -> bool:
    """Return whether the code may read ``Run.steps``."""
    owners = (_resolve(node.value, variables) for node in _attributes(code) if node.attr == "steps")
    return any(owner is None or isinstance_by_name(owner, _RUN) for owner in owners)


class StepLoop(NamedTuple):
    """A loop around ``run.step``. Places look like "train.py:21"."""

    place: str
    is_for: bool
    is_fixed: bool  # it runs over a range, and nothing that is restored can shorten it
    # The first place after the step or the inner loop that changes a part, or has ``run.phase``.
    work: str | None


def find_step_loops(
    calls: Sequence[UserFrame], parts: Collection[Any], over_stages: Collection[tuple[str, int]]
) -> list[StepLoop]:
    """Return the loops of this stage around ``calls``, innermost first.

    ``over_stages`` has the (file, line) of those outside.
    """
    loops: list[StepLoop] = []
    work: list[str] = []
    for call in calls:
        source, path = _read(call)
        name = os.path.basename(call.file)
        for parent, child in zip(path[-2::-1], path[:0:-1], strict=True):
            later = (
                node
                for statement in _siblings_after(parent, child)
                for node in ast.walk(statement)
                if isinstance(node, ast.stmt)
            )
            work += [
                f"{name}:{node.lineno}" for node in later if _is_work(node, call.variables, parts)
            ]
            if isinstance(parent, ast.For | ast.While):
                if (call.file, parent.lineno) in over_stages:
                    return loops
                is_fixed = isinstance(parent, ast.For) and _is_fixed(
                    parent, _parse(source or ""), call.variables, parts
                )
                loops.append(
                    StepLoop(
                        f"{name}:{parent.lineno}",
                        isinstance(parent, ast.For),
                        is_fixed,
                        next(iter(work), None),
                    )
                )
                work = []
    return loops


def _is_work(statement: ast.stmt, variables: Mapping[str, Any], parts: Collection[Any]) -> bool:
    match statement:
        case ast.With(
            items=[
                ast.withitem(context_expr=ast.Call(func=ast.Attribute(value=owner, attr="phase"))),
                *_,
            ]
        ):
            return isinstance_by_name(_resolve(owner, variables), _RUN)
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=owner))):
            part = _resolve(owner, variables)
            if isinstance_by_name(
                part, "torch.nn.Module", "torch.optim.Optimizer", "keras.Model"
            ):  # as in model.train(), which does no harm
                return False
        case ast.AugAssign(target=ast.Attribute(value=owner) | ast.Subscript(value=owner) | owner):
            part = _resolve(owner, variables)
        case _:
            return False
    return _is_among(part, parts)


def _is_fixed(
    loop: ast.For, module: ast.AST, variables: Mapping[str, Any], parts: Collection[Any]
) -> bool:
    ranges = [
        node.args
        for node in ast.walk(loop.iter)
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "range"
    ]
    if not ranges or any(
        len(limits) > 1 and not isinstance(limits[0], ast.Constant) for limits in ranges
    ):
        return False
    # A caller may have computed a number from the restored step.
    derived = {
        node.arg
        for node in ast.walk(module)
        if isinstance(node, ast.arg) and isinstance(variables.get(node.arg), int)
    }

    def may_be_restored(node: ast.AST) -> bool:
        match node:
            case ast.Attribute(attr="should_stop") | ast.Call(func=ast.Name(id="len")):
                return False
            case ast.Name(id=name) | ast.Attribute(attr=name):
                value = _resolve(node, variables)
                if name in derived or isinstance_by_name(value, _RUN) or _is_among(value, parts):
                    return True
        return any(map(may_be_restored, ast.iter_child_nodes(node)))

    assignments = [
        node
        for node in ast.walk(module)
        if isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign)
    ]
    for assignment in sorted(assignments, key=lambda node: node.lineno):
        if assignment.value and (
            reads_steps(assignment.value, variables) or may_be_restored(assignment.value)
        ):
            stored = (
                node
                for node in ast.walk(assignment)
                if isinstance(getattr(node, "ctx", None), ast.Store)
            )
            derived.update(getattr(node, "id", getattr(node, "attr", "")) for node in stored)
    conditions = [
        node.test
        for node in ast.walk(loop)
        if isinstance(node, ast.While) or (isinstance(node, ast.If) and _has_jump(node))
    ]
    return not any(
        reads_steps(code, variables) or may_be_restored(code) for code in (loop.iter, *conditions)
    )


def _has_jump(branch: ast.If) -> bool:
    return any(isinstance(node, ast.Break | ast.Continue | ast.Return) for node in ast.walk(branch))


def _is_among(value: Any, parts: Collection[Any]) -> bool:
    # Equal constants are one object.
    is_shared = value is None or isinstance(value, int | float | str)
    return not is_shared and any(value is part for part in parts)


def _resolve(node: ast.AST, variables: Mapping[str, Any]) -> Any:
    """Return the object behind ``name`` or ``name.attribute``, or None if that would take running
    the script's code.
    """
    if isinstance(node, ast.Attribute):
        value = inspect.getattr_static(_resolve(node.value, variables), node.attr, None)
        return None if hasattr(type(value), "__get__") else value
    return variables.get(node.id) if isinstance(node, ast.Name) else None


def _attributes(code: ast.AST) -> list[ast.Attribute]:
    """Return the attributes that are read and not called."""
    called = [node.func for node in ast.walk(code) if isinstance(node, ast.Call)]
    return [
        node for node in ast.walk(code) if isinstance(node, ast.Attribute) and node not in called
    ]


def _read(call: UserFrame) -> tuple[str | None, list[ast.AST]]:
    """Return the source of a call's file, and the nodes from its function down to its statement."""
    try:
        source = Path(call.file).read_text(errors="replace")
        path: list[ast.AST] = [_parse(source)]
    except (OSError, ValueError, SyntaxError, RecursionError):
        return None, []
    while inner := next(
        (s for s in _statements(path[-1]) if s.lineno <= call.line <= (s.end_lineno or s.lineno)),
        None,
    ):
        path = (
            [inner] if isinstance(inner, ast.FunctionDef | ast.AsyncFunctionDef) else [*path, inner]
        )
    return source, path


def _statements(node: ast.AST) -> Iterator[ast.stmt]:
    """Yield the statements directly inside a node, including those in ``except`` and ``case``
    blocks.
    """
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
