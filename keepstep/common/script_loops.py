"""Reads a script's loops: which make stages, is there work after ``run.step()``, does a restart
repeat the whole loop, and which variables keep a best score?

A "stage" is one of a job's trainings, and begins with ``run.restore``. The "parts" are the objects
that the script passes to that call. ``variables`` are those of the running frame, by name.
"""

from __future__ import annotations

import ast
import inspect
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.common.user_code import UserFrame
from keepstep.state.arrays import isinstance_by_name

_RUN_CLASS = "keepstep.run.api.Run"
_FILE_TESTS = re.compile(r"\b(exists|is_?file|is_?dir|glob|listdir)\(")
_parse = lru_cache(maxsize=8)(ast.parse)


class StageLoop(NamedTuple):
    """A loop in the script that begins a new stage in each iteration."""

    line: int
    variables: list[str]  # the names of its loop variables
    source: str
    length: int | None = None  # of ``range(n)`` or ``range(len(items))``


class CallSurroundings(NamedTuple):
    """The place of a call in the source, and the loops around it.

    ``place`` is the source of its statement, which an edit elsewhere leaves alone. If the file has
    that statement twice, it is the line's number. Scripts write ``if resume: train(checkpoint)``
    and ``else: train()``, so ``branching_place`` stands for the branches right around the call.
    """

    place: str
    branching_place: str
    loops: list[StageLoop]
    looks_for_files: bool = False  # anywhere in that source


def read_surroundings(user_frame: UserFrame) -> CallSurroundings:
    """Return the place and the enclosing loops of a call that begins a stage.

    The caller uses them to recognize the same stage after a restart. It lists only the
    loops that may begin a new stage in each iteration. A loop that counts from ``run.steps`` is
    left out, because it counts the steps of a training, and not stages.
    """
    source, enclosing = _read_statement_path(user_frame)
    if source is None or len(enclosing) < 2:
        return CallSurroundings(str(user_frame.line), str(user_frame.line), [])
    *_, parent, statement = enclosing
    loops = []
    for loop in (*enclosing, *_list_calling_comprehensions(statement)):
        if isinstance(loop, ast.For | ast.comprehension) and not reads_steps(
            loop.iter, user_frame.variables
        ):
            names = [node.id for node in ast.walk(loop.target) if isinstance(node, ast.Name)]
            length = _read_range_length(loop.iter, user_frame.variables)
            loops.append(StageLoop(loop.target.lineno, names, ast.unparse(loop), length))
        elif isinstance(loop, ast.While) and not reads_steps(loop.test, user_frame.variables):
            loops.append(StageLoop(loop.lineno, [], ast.unparse(loop)))
    is_branch = isinstance(parent, ast.Try) or (isinstance(parent, ast.If) and parent.orelse)
    place = _name_statement(statement, source)
    branching_place = _name_statement(parent, source) if is_branch else place
    return CallSurroundings(place, branching_place, loops, bool(_FILE_TESTS.search(source)))


def _read_range_length(code: ast.expr, variables: Mapping[str, Any]) -> int | None:
    match code:
        case ast.Call(ast.Name("range"), [ast.Call(ast.Name("len"), [counted]) | counted]):
            value = _resolve(counted, variables)
            length = len(value) if isinstance(value, list | tuple | dict) else value
            return length if isinstance(length, int) else None
    return None


def _list_calling_comprehensions(statement: ast.AST) -> Iterator[ast.comprehension]:
    """Yield the ``for`` clauses of code such as ``scores = [train(fold) for fold in folds]``."""
    for node in ast.walk(getattr(statement, "value", None) or ast.Pass()):
        if isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
            element = node.value if isinstance(node, ast.DictComp) else node.elt
            if any(isinstance(inner, ast.Call) for inner in ast.walk(element)):
                yield from node.generators


@lru_cache(maxsize=64)
def _name_statement(statement: Any, source: str) -> str:
    text = ast.unparse(statement)
    alike = [node for node in ast.walk(_parse(source)) if type(node) is type(statement)]
    is_unique = list(map(ast.unparse, alike)).count(text) == 1
    return text if is_unique else str(statement.lineno)


def reads_steps(code: ast.AST, variables: Mapping[str, Any]) -> bool:
    """Return whether the code may read ``Run.steps``."""
    owners = (
        _resolve(node.value, variables)
        for node in _uncalled_attributes(code)
        if node.attr == "steps"
    )
    # An owner that cannot be resolved (None) may be the run.
    return any(owner is None or isinstance_by_name(owner, _RUN_CLASS) for owner in owners)


def find_outer_loop(
    user_frames: Sequence[UserFrame], over_stages: Collection[tuple[str, int]]
) -> tuple[str, bool]:
    """Return the place of the outermost running loop, or "", and whether it calls ``run.step``.

    The place includes the calls that lead to it. The loops in ``over_stages`` do not count.
    """
    calls = ""
    for frame in reversed(user_frames):
        loops = (
            node for node in _read_statement_path(frame)[1] if isinstance(node, ast.For | ast.While)
        )
        loop = next((each for each in loops if (frame.file, each.lineno) not in over_stages), None)
        if loop:
            has_step = any(
                isinstance_by_name(_resolve(node.value, frame.variables), _RUN_CLASS)
                for node in ast.walk(loop)
                if isinstance(node, ast.Attribute) and node.attr == "step"
            )
            return f"{calls}{os.path.basename(frame.file)}:{loop.lineno}", has_step
        calls += f"{frame.line} "
    return "", False


class StepLoop(NamedTuple):
    """A loop around ``run.step``. Places look like "train.py:21"."""

    place: str
    is_for: bool
    is_fixed: bool  # it runs over a range, and nothing that is restored can shorten it
    start: str  # the last name in the first argument of ``range(start, end)``, if it has one
    # The first place after the step or the inner loop that changes a part, or has ``run.phase``.
    work: str | None
    exits: list[int]  # the lines after the step or the inner loop that leave this one
    top: list[ast.stmt]  # the statements before its inner loop, also in a function that it calls
    node: ast.AST
    module: ast.AST


def find_step_loops(
    user_frames: Sequence[UserFrame],
    parts: Collection[Any],
    over_stages: Collection[tuple[str, int]],
) -> list[StepLoop]:
    """Return the script's loops around a call of ``run.step``, innermost first.

    ``user_frames`` is the user's call stack, innermost first. ``parts`` are the objects that are
    restored. The search ends at a loop in ``over_stages``, which has the (file, line) of the loops
    that begin a new stage in each iteration.
    """
    loops: list[StepLoop] = []
    work_places: list[str] = []  # after the step, or after the last loop that was found
    top: list[ast.stmt] = []
    for user_frame in user_frames:
        source, enclosing = _read_statement_path(user_frame)
        file_name = os.path.basename(user_frame.file)
        # Walk outward from the call. At each level, collect the work that follows it in the same
        # block, because a restart from this step would skip that work. Each loop gets the first.
        for parent, child in reversed(list(pairwise(enclosing))):
            before, after = _split_block(parent, child)
            top += before if loops else []
            work_lines = _find_work(after, user_frame.variables, parts)
            work_places += [f"{file_name}:{line}" for line in work_lines]
            if not isinstance(parent, ast.For | ast.While):
                continue
            if (user_frame.file, parent.lineno) in over_stages:
                return loops
            is_fixed = isinstance(parent, ast.For) and _has_fixed_length(
                parent, _parse(source or ""), user_frame.variables, parts
            )
            loops.append(
                StepLoop(
                    place=f"{file_name}:{parent.lineno}",
                    is_for=isinstance(parent, ast.For),
                    is_fixed=is_fixed,
                    start=_read_range_start(parent),
                    work=work_places[0] if work_places else None,
                    exits=[line for line in _list_exits(parent.body) if line > user_frame.line],
                    top=top,
                    node=parent,
                    module=_parse(source or ""),
                )
            )
            work_places = []
            top = []
    return loops


def _list_exits(statements: list[ast.stmt]) -> Iterator[int]:
    """Yield the lines that leave the loop around the statements, unless the job is stopped."""
    for statement in statements:
        match statement:
            case ast.Break() | ast.Return():
                yield statement.lineno
            case ast.If(test, body, orelse) if read_last_name(test) != "should_stop":
                yield from _list_exits(body + orelse)


def _read_range_start(loop: ast.AST) -> str:
    for node in ast.walk(loop.iter) if isinstance(loop, ast.For) else ():
        match node:
            case ast.Call(func=ast.Name(id="range"), args=[start, _]):
                return read_last_name(start)
    return ""


def find_best_scores(file: str) -> set[str]:
    """Return the names of the variables, attributes and keys in which a file keeps a best score.

    A function compares such a name with a score, and sets it to that score, or to the better of the
    two. A name that a loop of the training also sets to something else is left out, because it
    starts over anyway. The set is empty if the file cannot be read.
    """
    try:
        module = _parse(Path(file).read_text(errors="replace"))
    except (OSError, ValueError, SyntaxError, RecursionError):
        return set()
    names = set()
    for scope in ast.walk(module):
        if not isinstance(scope, ast.Module | ast.FunctionDef):
            continue
        nodes = list(walk_scope(scope))
        rivals = {pair for node in nodes for pair in _list_rivals(node)}
        stores = [(read_last_name(place), value) for place, value in list_stores(nodes)]
        kept = {name for name, value in stores if _is_update(name, value, rivals)}
        for loop in nodes:
            # A loop with ``restore`` runs over trainings, each of which needs its own score.
            if isinstance(loop, ast.For | ast.While) and not _calls_restore(loop):
                for place, value in list_stores(walk_scope(loop)):
                    if not _is_update(read_last_name(place), value, rivals):
                        kept.discard(read_last_name(place))
        names |= kept
    return names


def walk_scope(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes inside a node, but none of an inner function."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.FunctionDef):
            yield child
            yield from walk_scope(child)


def _list_rivals(node: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield (name, source of the other side) for each side of a comparison such as ``a < b``."""
    match node:
        case ast.Compare(ops=[ast.Lt() | ast.LtE() | ast.Gt() | ast.GtE()], comparators=[right]):
            for side, other in ((node.left, right), (right, node.left)):
                # With a margin, only the name tells a score from a timer: now > last + 60.
                has_margin = isinstance(side, ast.BinOp)
                name = read_last_name(side.left if isinstance(side, ast.BinOp) else side)
                if name and (not has_margin or "best" in name.lower()):
                    yield name, _unparse_number(other)


def list_stores(nodes: Iterable[ast.AST]) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield (target, value) for each assignment, also for those in ``a, b = x, y``."""
    for node in nodes:
        if not isinstance(node, ast.Assign):
            continue
        for target in node.targets:
            pairs: Iterable[tuple[ast.expr, ast.expr]] = [(target, node.value)]
            if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                pairs = zip(target.elts, node.value.elts, strict=False)
            yield from pairs


def _is_update(name: str, value: ast.expr, rivals: Collection[tuple[str, str]]) -> bool:
    """Whether ``name = value`` stores a score with which the name is compared."""
    match value:
        case ast.Call(func=ast.Name(id="min" | "max"), args=arguments):
            return any(_is_update(name, argument, rivals) for argument in arguments)
    return (name, _unparse_number(value)) in rivals


def _unparse_number(node: ast.expr) -> str:
    """Return the source of an expression, without a conversion such as ``float`` or ``item``."""
    match node:
        case ast.Call(func=ast.Name(id="float"), args=[inner]):
            return ast.unparse(inner)
        case ast.Call(func=ast.Attribute(value=inner, attr="item")):
            return ast.unparse(inner)
    return ast.unparse(node)


def read_last_name(node: ast.AST) -> str:
    """Return "best" for ``best``, ``self.best`` and ``state["best"]``. Empty for other code."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.arg(arg=name):
            return name
        case ast.Subscript(slice=ast.Constant(value=str(key))):
            return key
    return ""


def _calls_restore(code: ast.AST) -> bool:
    return any(
        isinstance(node, ast.Attribute) and node.attr == "restore" for node in ast.walk(code)
    )


def _find_work(
    statements: Sequence[ast.stmt], variables: Mapping[str, Any], parts: Collection[Any]
) -> list[int]:
    """Return the lines inside the statements that a restart must not skip."""
    inner = [node for top in statements for node in ast.walk(top) if isinstance(node, ast.stmt)]
    return [statement.lineno for statement in inner if _is_work(statement, variables, parts)]


def _is_work(statement: ast.stmt, variables: Mapping[str, Any], parts: Collection[Any]) -> bool:
    """Return whether a statement is work that a restart must not skip.

    That is a ``with run.phase(...)`` block, such as an evaluation, or a statement that may change
    one of the restored ``parts``: ``part.method()``, or an augmented assignment such as
    ``part.count += 1``.
    """
    match statement:
        case ast.With(
            items=[
                ast.withitem(context_expr=ast.Call(func=ast.Attribute(value=owner, attr="phase"))),
                *_,
            ]
        ):
            return isinstance_by_name(_resolve(owner, variables), _RUN_CLASS)
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=owner))):
            part = _resolve(owner, variables)
            # Calls such as model.train() do no harm.
            if isinstance_by_name(part, "torch.nn.Module", "torch.optim.Optimizer", "keras.Model"):
                return False
        case ast.AugAssign(target=ast.Attribute(value=owner) | ast.Subscript(value=owner) | owner):
            part = _resolve(owner, variables)
        case _:
            return False
    return _is_among(part, parts)


def _has_fixed_length(
    loop: ast.For, module: ast.AST, variables: Mapping[str, Any], parts: Collection[Any]
) -> bool:
    """Return whether the loop runs over a ``range`` that no restored value can shorten."""
    range_arguments = [
        node.args
        for node in ast.walk(loop.iter)
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "range"
    ]
    has_variable_start = any(
        len(limits) > 1 and not isinstance(limits[0], ast.Constant) for limits in range_arguments
    )
    if not range_arguments or has_variable_start:
        return False
    # These are the names whose values may come from restored state. Begin with all integer
    # parameters, because a caller may have computed them from the restored step.
    derived_names = {
        node.arg
        for node in ast.walk(module)
        if isinstance(node, ast.arg) and isinstance(variables.get(node.arg), int)
    }

    def depends_on_restore(code: ast.AST) -> bool:
        return reads_steps(code, variables) or _may_be_restored(
            code, derived_names, variables, parts
        )

    # Follow the assignments in the order of the source, to find the names derived from those.
    assignments = [
        node
        for node in ast.walk(module)
        if isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign)
    ]
    for assignment in sorted(assignments, key=lambda node: node.lineno):
        if assignment.value and depends_on_restore(assignment.value):
            derived_names.update(_assigned_names(assignment))
    # A restored value may also shorten the loop through an inner ``while``, or an ``if`` that
    # breaks, continues or returns.
    jump_conditions = [
        node.test
        for node in ast.walk(loop)
        if isinstance(node, ast.While) or (isinstance(node, ast.If) and _has_jump(node))
    ]
    return not any(depends_on_restore(code) for code in (loop.iter, *jump_conditions))


def _may_be_restored(
    node: ast.AST, derived_names: set[str], variables: Mapping[str, Any], parts: Collection[Any]
) -> bool:
    """Return whether an expression reads the run, a restored object, or a name derived from them.

    ``run.should_stop`` and ``len(...)`` do not count, because neither tells how far the training
    had got before a restart.
    """
    match node:
        case ast.Attribute(attr="should_stop") | ast.Call(func=ast.Name(id="len")):
            return False
        case ast.Name(id=name) | ast.Attribute(attr=name):
            value = _resolve(node, variables)
            if (
                name in derived_names
                or isinstance_by_name(value, _RUN_CLASS)
                or _is_among(value, parts)
            ):
                return True
    return any(
        _may_be_restored(child, derived_names, variables, parts)
        for child in ast.iter_child_nodes(node)
    )


def _assigned_names(assignment: ast.AST) -> Iterator[str]:
    """Yield the names of the variables and attributes that an assignment stores."""
    for node in ast.walk(assignment):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.attr


def _has_jump(branch: ast.If) -> bool:
    return any(isinstance(node, ast.Break | ast.Continue | ast.Return) for node in ast.walk(branch))


def _is_among(value: Any, parts: Collection[Any]) -> bool:
    """Return whether ``value`` is the very same object as one of ``parts``."""
    # Python may use one object for equal constants, so their identity proves nothing.
    is_constant = value is None or isinstance(value, int | float | str)
    return not is_constant and any(value is part for part in parts)


def _resolve(node: ast.AST, variables: Mapping[str, Any]) -> Any:
    """Return the object behind ``name`` or ``name.attribute``.

    Return None if it is unknown, or if finding it would run the script's code, as a property does.
    """
    if isinstance(node, ast.Attribute):
        value = inspect.getattr_static(_resolve(node.value, variables), node.attr, None)
        return None if hasattr(type(value), "__get__") else value
    return variables.get(node.id) if isinstance(node, ast.Name) else None


def _uncalled_attributes(code: ast.AST) -> list[ast.Attribute]:
    """Return the attributes that are read and not called."""
    called = [node.func for node in ast.walk(code) if isinstance(node, ast.Call)]
    return [
        node for node in ast.walk(code) if isinstance(node, ast.Attribute) and node not in called
    ]


def _read_statement_path(user_frame: UserFrame) -> tuple[str | None, list[ast.AST]]:
    """Return the source of a call's file, and the nodes from its function down to its statement."""
    try:
        source = Path(user_frame.file).read_text(errors="replace")
        path: list[ast.AST] = [_parse(source)]
    except (OSError, ValueError, SyntaxError, RecursionError):
        return None, []
    while inner := _find_child_at_line(path[-1], user_frame.line):
        if isinstance(inner, ast.FunctionDef | ast.AsyncFunctionDef):
            path = [inner]  # a loop around a definition does not repeat its body
        else:
            path.append(inner)
    return source, path


def _find_child_at_line(node: ast.AST, line: int) -> ast.stmt | None:
    for statement in _child_statements(node):
        if statement.lineno <= line <= (statement.end_lineno or statement.lineno):
            return statement
    return None


def _child_statements(node: ast.AST) -> Iterator[ast.stmt]:
    """Yield the statements directly inside a node, also in ``except`` and ``case`` blocks."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child
        elif isinstance(child, ast.excepthandler | ast.match_case):
            yield from _child_statements(child)


def _split_block(parent: ast.AST, child: ast.AST) -> tuple[list[ast.stmt], list[ast.stmt]]:
    """Return the statements before ``child`` in the same block, and those after it."""
    for block in (getattr(parent, name, None) for name in ("body", "orelse", "finalbody")):
        if isinstance(block, list) and child in block:
            return block[: block.index(child)], block[block.index(child) + 1 :]
    return [], []
