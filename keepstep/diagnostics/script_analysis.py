"""Reads the user's source to learn what each variable is for.

Values alone cannot tell state from scratch: a batch, a loss and an averaged copy all change at
every step. State is *carried*: its next value depends on its last one. We follow names, not
objects, so the answers are estimates.
A key is "name" for a variable, and ".name" for an attribute or a string key. How the user spells a
name never matters.
"""

from __future__ import annotations

import ast
import linecache
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from keepstep.common.script_loops import reads_steps
from keepstep.common.user_code import UserFrame

# Of the user's source that we read.
FILES = 40
FILE_CHARS = 200_000
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_LOOPS = (ast.For, ast.While)
# The frameworks' methods that ignore the old contents of an array or a generator.
_OVERWRITES = {
    "copy_",
    "zero_",
    "fill_",
    "normal_",
    "uniform_",
    "random_",
    "bernoulli_",
    "fill",
    "assign",
    "seed",
    "manual_seed",
}


class ScriptAnalysis:
    """How the script uses its variables, as sets of keys from all files that were read."""

    def __init__(self) -> None:
        self.carried: set[str] = set()  # the next value depends on the last one
        self.overwritten: set[str] = set()  # each step sets them afresh
        self.from_steps: set[str] = set()  # the script computes their first value from run.steps
        self.from_restore: set[str] = set()  # the same for the result of run.restore
        self.loaded: set[str] = set()  # a state_dict or load_state_dict mentions them
        self.steering: set[str] = set()  # a condition compares their size, or they decay with `*=`
        self.divisors: set[str] = set()
        self.reset: set[str] = set()  # to a constant, in a loop around run.step
        self.iterated: set[str] = set()  # a loop around run.step runs over them from their start
        self.dropped: set[str | None] = set()  # parts of a run.restore whose result is not used
        self._files: set[str] = set()
        self._has_innermost_loop = False

    def read(self, file: str, calls: Sequence[UserFrame] = ()) -> None:
        """Read a file once. Its ``calls`` lead to ``run.step``, innermost first."""
        if file not in self._files and len(self._files) < FILES:
            self._files.add(file)
            source = "".join(linecache.getlines(file))
            if len(source) < FILE_CHARS:
                self.add(
                    source,
                    [call.line for call in calls],
                    {name: value for call in calls for name, value in call.variables.items()},
                )

    def add(self, source: str, lines: Collection[int], variables: Mapping[str, Any]) -> None:
        try:
            tree = ast.parse(source)
        except (SyntaxError, ValueError):
            return
        _separate_scopes(tree, lines)
        loops = [loop for line in lines for loop in _loops_around(tree, line)]
        self._read_origins(tree, loops, variables)
        for node in ast.walk(tree):
            self._read_use(node)
            if isinstance(node, _FUNCTIONS) and not _contains(node, lines):
                self._read_function(node)
            elif isinstance(node, _FUNCTIONS):
                self.carried |= _StatementEffects(node.body).carried - _locals(list(ast.walk(node)))
        for loop in loops:
            effects = _StatementEffects([loop])
            self.carried |= effects.carried
            self.reset |= effects.constants
            if isinstance(loop, ast.For) and not self._skips_ahead(loop, variables):
                self.iterated |= _iterated_keys(loop.iter)
            if not self._has_innermost_loop:
                self._has_innermost_loop = True
                self.overwritten |= effects.overwritten

    def _read_function(self, function: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        if function.name.endswith(("state_dict", "_extra_state")):
            self.loaded |= _keys(function)
        elif function.name != "__init__":
            local = _locals(list(ast.walk(function)))
            effects = _StatementEffects(function.body)
            self.carried |= effects.carried - local
            # An assignment may run only once.
            self.overwritten |= (effects.overwritten & effects.in_place) - local

    def _read_use(self, node: ast.AST) -> None:
        match node:
            case ast.If(test=test) | ast.While(test=test):
                for inner in ast.walk(test):
                    if isinstance(inner, ast.Compare) and isinstance(
                        inner.ops[0], ast.Lt | ast.LtE | ast.Gt | ast.GtE
                    ):
                        self.steering |= _keys(inner)
            case ast.AugAssign(op=ast.Mult()):
                self.steering.add(_key(node.target))
            case ast.Expr(value=ast.Call(func=ast.Attribute(attr="restore"), keywords=parts)):
                self.dropped.update(part.arg for part in parts)
            case ast.BinOp(op=ast.Div()):
                self.divisors |= _keys(node.right)

    def _read_origins(
        self, tree: ast.AST, loops: Sequence[ast.AST], variables: Mapping[str, Any]
    ) -> None:
        """Note what the script derives from the restored step or state before it trains."""
        training = set(ast.walk(loops[0])) if loops else set()
        statements = (
            node for node in ast.walk(tree) if isinstance(node, ast.stmt) and node not in training
        )
        for node in sorted(statements, key=lambda node: node.lineno):
            targets, value = _assignment(node)
            if isinstance(node, ast.Expr) and not _calls_restore(node):
                # As in generator.manual_seed(run.steps).
                targets = [_key(node.value)]
                value = node.value
            elif isinstance(node, ast.For) and node not in loops:
                # It fast-forwards a scheduler or an iterator.
                targets = [key for statement in node.body for key in _keys(statement)]
                value = node.iter
            if value is not None and self._mentions_steps(value, variables):
                self.from_steps.update(filter(None, targets))
            elif value is not None and (_calls_restore(value) or self.from_restore & _keys(value)):
                self.from_restore.update(filter(None, targets))

    def _mentions_steps(self, code: ast.AST, variables: Mapping[str, Any]) -> bool:
        owners = {
            _key(node.value)
            for node in ast.walk(code)
            if isinstance(node, ast.Attribute) and node.attr == "step"
        }
        return bool(self.from_steps & _keys(code) or self.from_restore & owners) or reads_steps(
            code, variables
        )

    def _skips_ahead(self, loop: ast.For, variables: Mapping[str, Any]) -> bool:
        """Whether the loop finds its place again after a restart."""
        skips = [
            node.test
            for node in loop.body
            if isinstance(node, ast.If) and isinstance(node.body[-1], ast.Continue)
        ]
        return any(
            self._mentions_steps(node, variables) or self.from_restore & _keys(node)
            for node in (loop.iter, *skips)
        )


class _StatementEffects:
    """What one pass through some statements does to the keys that it sets."""

    def __init__(self, body: Iterable[ast.AST]) -> None:
        self.constants: set[str] = set()
        self.in_place: set[str] = set()
        # Key -> those whose values from before the pass it depends on.
        self._needs: dict[str, set[str]] = {}
        self._always: set[str] = set()
        self._aliases: dict[str, str] = {}  # loop variable -> what it is an item of
        self._read(body, None)
        self.carried = {key for key, needs in self._needs.items() if key in needs}
        self.overwritten = self._always - self.carried

    def _read(self, body: Iterable[ast.AST], guards: set[str] | None) -> None:
        """``guards`` is None outside of any condition."""
        for node in body:
            if isinstance(node, ast.If):
                self._read_branches(node, (guards or set()) | self._origins(_keys(node.test)))
            elif isinstance(node, ast.For):
                self._aliases |= dict(_items(node.target, node.iter))
                self._set(_targets(node.target), set(), guards)
                self._read(node.body, guards)
            elif not isinstance(node, (*_FUNCTIONS, ast.ClassDef, ast.Lambda)):
                self._read(ast.iter_child_nodes(node), guards)
                targets, value = _assignment(node)
                # A new batch, whatever the old one was.
                if isinstance(node, ast.Assign) and _is_fetch(node.value):
                    self._set(targets, set(), None if guards is None else set())
                elif value is not None:
                    self._set(targets, _keys(value), guards)
                    self.constants.update(
                        targets
                        if isinstance(value, ast.Constant) and not isinstance(node, ast.AugAssign)
                        else ()
                    )
                change = _find_in_place_change(node)
                if change is not None:
                    key, read = change
                    owner = self._aliases.get(key, key)
                    self.in_place.add(owner)
                    self._set([owner], {owner if each == key else each for each in read}, guards)

    def _read_branches(self, node: ast.If, guards: set[str]) -> None:
        """Neither branch sees what the other one sets."""
        before = dict(self._needs)
        self._read(node.body, guards)
        first = self._needs
        self._needs = before
        self._read(node.orelse, guards)
        self._needs |= {key: needs | self._needs.get(key, set()) for key, needs in first.items()}

    def _origins(self, keys: Iterable[str]) -> set[str]:
        return {origin for key in keys for origin in self._needs.get(key, {key})}

    def _set(self, targets: Collection[str], read: set[str], guards: set[str] | None) -> None:
        needs = self._origins(read)
        for key in targets:
            self._needs[key] = (
                needs if guards is None else needs | guards | self._needs.get(key, set())
            )
        self._always.update(targets if guards is None else ())


def _locals(nodes: Collection[ast.AST]) -> set[str]:
    """Return the local variables among the nodes of a function."""
    stored = {
        node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    }
    shared = {
        name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names
    }
    return (stored | {node.arg for node in nodes if isinstance(node, ast.arg)}) - shared


def _separate_scopes(tree: ast.AST, lines: Collection[int]) -> None:
    """Rename variables that do not outlive a call, so that the ``total`` of an evaluation is not
    that of the training loop.
    """
    for function in [node for node in ast.walk(tree) if isinstance(node, _FUNCTIONS)]:
        nodes = list(ast.walk(function))[1:]
        if not _contains(function, lines):
            local = _locals(nodes)
            for node in nodes:
                if isinstance(node, ast.Name) and node.id in local:
                    node.id += f"@{function.lineno}"
                elif isinstance(node, ast.arg) and node.arg in local:
                    node.arg += f"@{function.lineno}"


def _contains(node: ast.stmt, lines: Collection[int]) -> bool:
    return any(node.lineno <= line <= (node.end_lineno or 0) for line in lines)


def _assignment(node: ast.AST) -> tuple[list[str], ast.AST | None]:
    """Return (the keys that a statement sets, what it reads)."""
    if isinstance(node, ast.Assign):
        return [key for target in node.targets for key in _targets(target)], node.value
    if isinstance(node, ast.AnnAssign | ast.NamedExpr):
        return _targets(node.target), node.value
    return (_targets(node.target), node) if isinstance(node, ast.AugAssign) else ([], None)


def _is_fetch(value: ast.AST) -> bool:
    """Whether this is ``next(...)``, or a tuple with it as in ``batch, self.upcoming =
    self.upcoming, next(batches)``.
    """
    items = value.elts if isinstance(value, ast.Tuple) else [value]
    return any(isinstance(item, ast.Call) and _key(item.func) == "next" for item in items)


def _find_in_place_change(node: ast.AST) -> tuple[str, set[str]] | None:
    """Return (the key that an operation changes in place, the keys that it reads), or None."""
    if isinstance(node, ast.AugAssign):
        return _key(node.target), _keys(node)
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
        return None
    name = node.func.attr
    arguments = {key for argument in (*node.args, *node.keywords) for key in _keys(argument)}
    out = [keyword.value for keyword in node.keywords if keyword.arg == "out"]
    if out:
        return _key(out[0]), {key for argument in node.args for key in _keys(argument)}
    if name in _OVERWRITES:
        return _key(node.func.value), arguments
    if name.startswith("_foreach") and name.endswith("_") and node.args:
        return _key(node.args[0]), arguments
    return (
        (_key(node.func.value), _keys(node))
        if re.fullmatch(r"[a-z_]*[a-z]_|assign_\w+", name)
        else None
    )


def _targets(node: ast.AST) -> list[str]:
    return (
        [key for item in node.elts for key in _targets(item)]
        if isinstance(node, ast.Tuple | ast.List)
        else [_key(node)]
    )


def _items(target: ast.AST, source: ast.AST) -> Iterator[tuple[str, str]]:
    """Pair the variables of a loop with what they are items of."""
    if (
        isinstance(source, ast.Call)
        and isinstance(target, ast.Tuple)
        and _key(source.func) in ("zip", "enumerate")
    ):
        for each, argument in zip(
            target.elts[_key(source.func) == "enumerate" :], source.args, strict=False
        ):
            yield from _items(each, argument)
    elif key := _key(source):
        yield from ((each, key) for each in _targets(target))


def _key(node: ast.AST) -> str:
    """Return the key that holds the value of an expression, or ""."""
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        return _key(node.value) if node.attr == "data" else f".{node.attr}"
    if isinstance(node, ast.Subscript):
        named = isinstance(node.slice, ast.Constant) and isinstance(node.slice.value, str)
        return f".{ast.literal_eval(node.slice)}" if named else _key(node.value)
    return (
        _key(node.func.value)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
        else ""
    )


def _keys(tree: ast.AST | None) -> set[str]:
    """Return all keys that occur in a piece of code."""
    nodes = list(ast.walk(tree)) if tree else []
    called = {id(node.func) for node in nodes if isinstance(node, ast.Call)}
    found = {
        _key(node)
        for node in nodes
        if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and id(node) not in called
    }
    return found - {""}


def _calls_restore(code: ast.AST) -> bool:
    return any(
        isinstance(node, ast.Call) and _key(node.func) == ".restore" for node in ast.walk(code)
    )


def _loops_around(tree: ast.AST, line: int) -> list[ast.For | ast.While]:
    """Return the loops that contain a line within its function, innermost first."""
    around = [
        node
        for node in ast.walk(tree)
        if isinstance(node, _LOOPS + _FUNCTIONS) and _contains(node, [line])
    ]
    loops = []
    for node in reversed(around):
        if not isinstance(node, _LOOPS):
            break
        loops.append(node)
    return loops


def _iterated_keys(source: ast.AST) -> set[str]:
    """Return the keys that a loop over ``source`` runs through."""
    if not isinstance(source, ast.Call):
        return {_key(source)}
    return (
        set()
        if _key(source.func) in ("range", "len")
        else {key for argument in source.args for key in _iterated_keys(argument)}
    )
