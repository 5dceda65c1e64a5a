"""Reads the user's source to learn what each variable is for.

Values alone cannot tell state from scratch: a batch, a loss and an averaged copy all change at
every step. State is *carried*: its next value depends on its last one. We follow names, not
objects, so the answers are estimates.
A key is "name" for a variable, and ".name" for an attribute or a string key. How the user spells a
name never matters.

The *running* lines are those on the call stack when ``run.step`` is called. The loops around them
are the training loops.
"""

from __future__ import annotations

import ast
import linecache
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from keepstep.common.script_loops import reads_steps
from keepstep.common.user_code import UserFrame

# Limits for the user's source that we read.
MAX_FILES = 40
MAX_FILE_CHARS = 200_000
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
        self.from_restore: set[str] = set()  # it computes them from run.restore's result
        self.in_state_dict: set[str] = set()  # a state_dict or load_state_dict mentions them
        self.steering: set[str] = set()  # a condition compares their size, or they decay with `*=`
        self.divisors: set[str] = set()  # the script divides by them
        self.reset: set[str] = set()  # a loop around run.step sets them to a constant
        self.iterated: set[str] = set()  # a loop around run.step runs over them from their start
        # Parts of a run.restore whose result is not used.
        self.parts_with_unused_result: set[str | None] = set()
        self._files: set[str] = set()
        self._has_innermost_loop = False

    def read(self, file: str, user_frames: Sequence[UserFrame] = ()) -> None:
        """Analyze a file, unless we have done so or have reached a limit.

        ``user_frames`` are its running lines that have led to ``run.step``, innermost first.
        """
        if file in self._files or len(self._files) >= MAX_FILES:
            return
        self._files.add(file)
        source = "".join(linecache.getlines(file))
        if len(source) < MAX_FILE_CHARS:
            variables = {
                name: value
                for user_frame in user_frames
                for name, value in user_frame.variables.items()
            }
            self.add(source, [user_frame.line for user_frame in user_frames], variables)

    def add(self, source: str, lines: Collection[int], variables: Mapping[str, Any]) -> None:
        """Analyze the source of one file, and add its keys to the sets.

        ``lines`` are the numbers of its lines that have led to ``run.step``, innermost first.
        ``variables`` has the values of the variables there.
        """
        try:
            tree = ast.parse(source)
        except (SyntaxError, ValueError):
            return
        # Rename the locals of the functions that are not running, so that they share no key with a
        # variable of the training loop.
        _separate_scopes(tree, lines)
        loops = [loop for line in lines for loop in _loops_around(tree, line)]
        self._read_origins(tree, loops, variables)
        for node in ast.walk(tree):
            self._read_use(node)
            if isinstance(node, _FUNCTIONS) and not _contains_any_line(node, lines):
                self._read_function(node)
            elif isinstance(node, _FUNCTIONS):
                # This function is running. Its local variables do not outlive a call, so only a
                # training loop can carry them. We read those loops next.
                local_names = _find_locals(list(ast.walk(node)))
                self.carried |= _StatementEffects(node.body).carried - local_names
        # ``loops`` has the training loops, innermost first.
        for loop in loops:
            effects = _StatementEffects([loop])
            self.carried |= effects.carried
            self.reset |= effects.constants
            if isinstance(loop, ast.For) and not self._skips_ahead(loop, variables):
                self.iterated |= _iterated_keys(loop.iter)
            # Only the innermost loop runs once for each step.
            if not self._has_innermost_loop:
                self._has_innermost_loop = True
                self.overwritten |= effects.overwritten

    def _read_function(self, function: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        """Note what a function that is not running does to attributes and global variables.

        Training may call it at each step. The exceptions are ``__init__``, which runs once, and the
        methods that save or load state, of which we note only what they mention.
        """
        if function.name.endswith(("state_dict", "_extra_state")):
            self.in_state_dict |= _keys_in(function)
        elif function.name != "__init__":
            local_names = _find_locals(list(ast.walk(function)))
            effects = _StatementEffects(function.body)
            self.carried |= effects.carried - local_names
            # Count only changes in place, because a plain assignment may run only once.
            self.overwritten |= (effects.overwritten & effects.in_place) - local_names

    def _read_use(self, node: ast.AST) -> None:
        """Note if this node uses a value in a way that hints at whether a restart needs it.

        A value steers training if a condition compares its size, or if it decays with ``*=``. We
        assume that a divisor belongs to a mean. If the script discards the result of ``restore``,
        it gets back only those of its keyword arguments that are restored in place.
        """
        match node:
            case ast.If(test=test) | ast.While(test=test):
                for inner in ast.walk(test):
                    if isinstance(inner, ast.Compare) and isinstance(
                        inner.ops[0], ast.Lt | ast.LtE | ast.Gt | ast.GtE
                    ):
                        self.steering |= _keys_in(inner)
            case ast.AugAssign(op=ast.Mult()):
                self.steering.add(_key_of(node.target))
            case ast.Expr(value=ast.Call(func=ast.Attribute(attr="restore"), keywords=parts)):
                self.parts_with_unused_result.update(part.arg for part in parts)
            case ast.BinOp(op=ast.Div()):
                self.divisors |= _keys_in(node.right)

    def _read_origins(
        self, tree: ast.AST, loops: Sequence[ast.AST], variables: Mapping[str, Any]
    ) -> None:
        """Note what the script derives from the restored step or state before it trains.

        A restart computes such values again, so they need not be saved. We read the statements
        outside the innermost training loop, ``loops[0]``, in the order of the source. So a value
        that is derived from a derived one counts too.
        """
        training_nodes = set(ast.walk(loops[0])) if loops else set()
        statements = (
            node
            for node in ast.walk(tree)
            if isinstance(node, ast.stmt) and node not in training_nodes
        )
        for node in sorted(statements, key=lambda node: node.lineno):
            targets, value = _split_assignment(node)
            if isinstance(node, ast.Expr) and not _calls_restore(node):
                # A call may change its object, as in generator.manual_seed(run.steps).
                targets = [_key_of(node.value)]
                value = node.value
            elif isinstance(node, ast.For) and node not in loops:
                # Such a loop may fast-forward a scheduler or an iterator.
                targets = [key for statement in node.body for key in _keys_in(statement)]
                value = node.iter
            if value is None:
                continue
            if self._mentions_steps(value, variables):
                self.from_steps.update(filter(None, targets))
            elif _calls_restore(value) or self.from_restore & _keys_in(value):
                self.from_restore.update(filter(None, targets))

    def _mentions_steps(self, code: ast.AST, variables: Mapping[str, Any]) -> bool:
        """Whether code reads ``run.steps``, a value derived from it, or a restored ``.step``."""
        # The key ``x`` of each ``x.step``. It is a restored step if ``x`` comes from
        # ``run.restore``.
        step_owners = {
            _key_of(node.value)
            for node in ast.walk(code)
            if isinstance(node, ast.Attribute) and node.attr == "step"
        }
        if self.from_steps & _keys_in(code) or self.from_restore & step_owners:
            return True
        return reads_steps(code, variables)

    def _skips_ahead(self, loop: ast.For, variables: Mapping[str, Any]) -> bool:
        """Whether the loop finds its place again after a restart.

        It does if its iterable, or an ``if ...: continue``, depends on the restored step or state.
        """
        skip_conditions = [
            node.test
            for node in loop.body
            if isinstance(node, ast.If) and isinstance(node.body[-1], ast.Continue)
        ]
        return any(
            self._mentions_steps(node, variables) or self.from_restore & _keys_in(node)
            for node in (loop.iter, *skip_conditions)
        )


class _StatementEffects:
    """What one pass through some statements does to the keys that it sets.

    The methods take ``guards``: the keys on which the surrounding conditions depend. It is None
    outside of any condition.
    """

    def __init__(self, body: Iterable[ast.AST]) -> None:
        self.constants: set[str] = set()  # the pass assigns a constant to them
        self.in_place: set[str] = set()  # it changes them in place
        # For each key that is set, the keys on whose values from before the pass it depends.
        self._dependencies: dict[str, set[str]] = {}
        self._always_set: set[str] = set()  # outside of any condition
        self._aliases: dict[str, str] = {}  # loop variable -> what it is an item of
        self._read(body, guards=None)
        self.carried = {key for key, origins in self._dependencies.items() if key in origins}
        self.overwritten = self._always_set - self.carried

    def _read(self, body: Iterable[ast.AST], guards: set[str] | None) -> None:
        """Record the effects of these nodes and their children, in the order of the source."""
        for node in body:
            if isinstance(node, ast.If):
                tested = self._trace_origins(_keys_in(node.test))
                self._read_branches(node, (guards or set()) | tested)
            elif isinstance(node, ast.For):
                # Note where each loop variable comes from. It is set afresh, and so reads nothing.
                self._aliases |= dict(_pair_loop_variables(node.target, node.iter))
                self._record_assignment(_target_keys(node.target), read=set(), guards=guards)
                self._read(node.body, guards)
            # Skip definitions, whose code is not part of this pass. Read a node's children first,
            # because Python evaluates them before it assigns.
            elif not isinstance(node, (*_FUNCTIONS, ast.ClassDef, ast.Lambda)):
                self._read(ast.iter_child_nodes(node), guards)
                self._read_assignment(node, guards)
                self._read_in_place_change(node, guards)

    def _read_assignment(self, node: ast.AST, guards: set[str] | None) -> None:
        """Record the node if it is an assignment."""
        targets, value = _split_assignment(node)
        if isinstance(node, ast.Assign) and _is_fetch(node.value):
            # ``next(...)`` fetches a new batch, which depends neither on the old one nor on the
            # conditions around it. Empty ``guards`` still say that the assignment may not run.
            self._record_assignment(targets, read=set(), guards=None if guards is None else set())
        elif value is not None:
            self._record_assignment(targets, _keys_in(value), guards)
            if isinstance(value, ast.Constant) and not isinstance(node, ast.AugAssign):
                self.constants.update(targets)

    def _read_in_place_change(self, node: ast.AST, guards: set[str] | None) -> None:
        """Record the node if it changes an object in place, as ``x += 1`` and ``x.mul_(2)`` do."""
        change = _find_in_place_change(node)
        if change is None:
            return
        changed_key, read = change
        # A change of a loop variable is a change of the container that it comes from.
        owner = self._aliases.get(changed_key, changed_key)
        self.in_place.add(owner)
        # If the change reads the loop variable, it reads that container too.
        read = {owner if key == changed_key else key for key in read}
        self._record_assignment([owner], read, guards)

    def _read_branches(self, node: ast.If, guards: set[str]) -> None:
        """Read both branches of an ``if``, and merge them. Neither sees what the other one sets."""
        before = dict(self._dependencies)
        self._read(node.body, guards)
        after_body = self._dependencies
        self._dependencies = before
        self._read(node.orelse, guards)
        for key, origins in after_body.items():
            self._dependencies[key] = origins | self._dependencies.get(key, set())

    def _trace_origins(self, keys: Iterable[str]) -> set[str]:
        """Return the keys on whose values from before the pass these keys now depend."""
        return {origin for key in keys for origin in self._dependencies.get(key, {key})}

    def _record_assignment(
        self, targets: Collection[str], read: set[str], guards: set[str] | None
    ) -> None:
        """Record that the keys ``targets`` are computed from the keys ``read``."""
        origins = self._trace_origins(read)
        for key in targets:
            if guards is None:
                self._dependencies[key] = origins
                self._always_set.add(key)
            else:
                # The assignment may not run, so the earlier dependencies stay.
                self._dependencies[key] = origins | guards | self._dependencies.get(key, set())


def _find_locals(nodes: Collection[ast.AST]) -> set[str]:
    """Return the local variables among the nodes of a function."""
    stored = {
        node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    }
    shared = {
        name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names
    }
    return (stored | {node.arg for node in nodes if isinstance(node, ast.arg)}) - shared


def _separate_scopes(tree: ast.AST, lines: Collection[int]) -> None:
    """Give the local variables of each function unique names, unless it runs one of ``lines``.

    Otherwise the ``total`` of an evaluation would have the same key as that of the training loop.
    """
    for function in [node for node in ast.walk(tree) if isinstance(node, _FUNCTIONS)]:
        if _contains_any_line(function, lines):
            continue
        _, *descendants = ast.walk(function)
        local_names = _find_locals(descendants)
        for node in descendants:
            if isinstance(node, ast.Name) and node.id in local_names:
                node.id += f"@{function.lineno}"
            elif isinstance(node, ast.arg) and node.arg in local_names:
                node.arg += f"@{function.lineno}"


def _contains_any_line(node: ast.stmt, lines: Collection[int]) -> bool:
    return any(node.lineno <= line <= (node.end_lineno or 0) for line in lines)


def _split_assignment(node: ast.AST) -> tuple[list[str], ast.AST | None]:
    """Return the keys that an assignment sets and the code that it reads, or else ([], None)."""
    if isinstance(node, ast.Assign):
        return [key for target in node.targets for key in _target_keys(target)], node.value
    if isinstance(node, ast.AnnAssign | ast.NamedExpr):
        return _target_keys(node.target), node.value
    if isinstance(node, ast.AugAssign):
        return _target_keys(node.target), node  # it reads its target too
    return [], None


def _is_fetch(value: ast.AST) -> bool:
    """Whether this expression is ``next(...)``, or a tuple that contains it.

    An example of the second is ``batch, self.upcoming = self.upcoming, next(batches)``.
    """
    items = value.elts if isinstance(value, ast.Tuple) else [value]
    return any(isinstance(item, ast.Call) and _key_of(item.func) == "next" for item in items)


def _find_in_place_change(node: ast.AST) -> tuple[str, set[str]] | None:
    """Return (the key that an operation changes in place, the keys that it reads), or None.

    The changed key is among the read ones if the new contents depend on the old. They do for ``x +=
    1`` and ``x.mul_(2)``, but not for ``x.copy_(y)`` or ``torch.add(a, b, out=x)``.
    """
    if isinstance(node, ast.AugAssign):
        return _key_of(node.target), _keys_in(node)
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
        return None
    method = node.func.attr
    arguments = {key for argument in (*node.args, *node.keywords) for key in _keys_in(argument)}
    out = [keyword.value for keyword in node.keywords if keyword.arg == "out"]
    # The result replaces the contents of ``out``, so only the positional arguments count as read.
    if out:
        return _key_of(out[0]), {key for argument in node.args for key in _keys_in(argument)}
    if method in _OVERWRITES:
        return _key_of(node.func.value), arguments
    # Such as ``torch._foreach_mul_``, which changes its first argument.
    if method.startswith("_foreach") and method.endswith("_") and node.args:
        return _key_of(node.args[0]), arguments
    # Such as ``mul_`` in PyTorch, or ``assign_add`` in TensorFlow.
    if re.fullmatch(r"[a-z_]*[a-z]_|assign_\w+", method):
        return _key_of(node.func.value), _keys_in(node)
    return None


def _target_keys(target: ast.AST) -> list[str]:
    """Return the keys that the target of an assignment or a loop sets. It may be a tuple."""
    if isinstance(target, ast.Tuple | ast.List):
        return [key for item in target.elts for key in _target_keys(item)]
    return [_key_of(target)]


def _pair_loop_variables(target: ast.AST, source: ast.AST) -> Iterator[tuple[str, str]]:
    """For ``for target in source``, yield each variable's key with the key of its container."""
    if (
        isinstance(source, ast.Call)
        and isinstance(target, ast.Tuple)
        and _key_of(source.func) in ("zip", "enumerate")
    ):
        variables = target.elts
        if _key_of(source.func) == "enumerate":
            variables = variables[1:]  # without the index
        for variable, argument in zip(variables, source.args, strict=False):
            yield from _pair_loop_variables(variable, argument)
    elif container := _key_of(source):
        yield from ((key, container) for key in _target_keys(target))


def _key_of(node: ast.AST) -> str:
    """Return the key that holds the value of an expression, or ""."""
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        # ``tensor.data`` is the tensor itself.
        return _key_of(node.value) if node.attr == "data" else f".{node.attr}"
    if isinstance(node, ast.Subscript):
        if isinstance(node.slice, ast.Constant) and isinstance(node.slice.value, str):
            return f".{node.slice.value}"
        return _key_of(node.value)
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        return _key_of(node.func.value)  # a method's result counts as its object
    return ""


def _keys_in(tree: ast.AST | None) -> set[str]:
    """Return all keys that occur in a piece of code, except those of called functions."""
    nodes = list(ast.walk(tree)) if tree else []
    callee_ids = {id(node.func) for node in nodes if isinstance(node, ast.Call)}
    keys = {
        _key_of(node)
        for node in nodes
        if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and id(node) not in callee_ids
    }
    return keys - {""}


def _calls_restore(code: ast.AST) -> bool:
    return any(
        isinstance(node, ast.Call) and _key_of(node.func) == ".restore" for node in ast.walk(code)
    )


def _loops_around(tree: ast.AST, line: int) -> list[ast.For | ast.While]:
    """Return the loops that contain a line within its function, innermost first."""
    around = [
        node
        for node in ast.walk(tree)
        if isinstance(node, _LOOPS + _FUNCTIONS) and _contains_any_line(node, [line])
    ]
    loops = []
    for node in reversed(around):
        if not isinstance(node, _LOOPS):
            break
        loops.append(node)
    return loops


def _iterated_keys(source: ast.AST) -> set[str]:
    """Return the keys of the data that a loop over ``source`` runs through.

    A call such as ``enumerate(loader)`` counts as a wrapper around its arguments. ``range`` and
    ``len`` only give numbers, so a loop over them consumes no data.
    """
    if not isinstance(source, ast.Call):
        return {_key_of(source)}
    if _key_of(source.func) in ("range", "len"):
        return set()
    return {key for argument in source.args for key in _iterated_keys(argument)}
