"""Reads the user's source to learn what each variable is for. PURE.

Values alone cannot tell state from scratch: a batch, a loss and an averaged copy all change at every step. State is *carried*: its next
value depends on its last one. We follow names, not objects, so the answers are estimates.
A key is "name" for a variable, ".name" for an attribute or a string key, and "name()" for the result of a function.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_LOOPS = (ast.For, ast.While)
_OVERWRITES = {"copy_", "zero_", "fill_", "normal_", "uniform_", "random_", "bernoulli_", "fill", "assign", "seed", "manual_seed"}
_PREPARES = re.compile("init|reset|load|setup|build|restore|start|begin|clear|compile|configure|^main$")  # do not run at every step
_LOADS = {"load_state_dict", "set_extra_state", "_load_from_state_dict"}
_CLOCKS = {"time()", "perf_counter()", "monotonic()", "now()", "time_ns()", "perf_counter_ns()", "process_time()", "elapsed_time()"}
_REPORTS = re.compile(r"print|log|write|report|add_scalar|bar|tqdm|set_postfix|set_description|append|format|dump|meter|plot|flush", re.I)
_COMPUTES = re.compile(  # calls that only pass values on
    r"(math|time)\.\w+|float|int|str|round|abs|len|dict|list|"
    r"(.*\.)?(min|max|sum|mean|exp|sqrt|div_?|item|items|detach|clone|cpu|to|tolist|numpy|tensor|array|stack|\w*reduce\w*)"
)
_RESULTS = {"forward", "call", "__call__", "__getitem__", "__next__", "training_step"}  # the framework uses what these return
_RATES = {".lr", ".learning_rate", ".weight_decay", ".momentum"}


class Script:
    """Sets of keys, from all files that were added."""

    def __init__(self) -> None:
        self.carried: set[str] = set()  # the next value depends on the last one
        self.overwritten: set[str] = set()  # each step sets them afresh
        self.from_steps: set[str] = set()  # the script computes their first value from run.steps
        self.from_restore: set[str] = set()  # the same for the result of run.restore
        self.loaded: set[str] = set()  # a load_state_dict mentions them
        self.statistics: set[str] = set()  # divisors, and what is reset to a constant now and then
        self.clocks: set[str] = set()
        self.iterated: set[str] = set()  # a loop around run.step runs over them from their start
        self.stepped_through: set[str] | None = None  # the same for the innermost loop; others may run over folds
        self.dropped: set[str | None] = set()  # parts of a run.restore whose result is not used
        self._sources: dict[str, set[str]] = defaultdict(set)  # key -> the keys that flow into it
        self._used: set[str] = set(_RATES)  # by something else than a log

    def add(self, source: str, lines: Collection[int] = ()) -> None:
        """Read a file. The calls in ``lines`` lead to ``run.step``, innermost first."""
        try:
            tree = ast.parse(source)
        except (SyntaxError, ValueError):
            return
        _separate_scopes(tree, lines)
        loops = [loop for line in lines for loop in _loops_around(tree, line)]
        self._read_flow(tree.body, set(), "")
        self._read_origins(tree, loops)
        for function in ast.walk(tree):
            if isinstance(function, _FUNCTIONS):
                self._read_function(function)
        for loop in loops:
            effects = _Effects([loop])
            self.carried |= effects.carried
            self.statistics |= effects.constants
            iterated = _iterated(loop.iter, tree) if isinstance(loop, ast.For) and not self._skips_ahead(loop) else set()
            self.iterated |= iterated
            if self.stepped_through is None:
                self.stepped_through = iterated
                self.overwritten |= effects.overwritten

    def influences(self, keys: Iterable[str]) -> bool:
        """Whether one of the keys affects more than what the script logs."""
        found, todo = set(self._used), list(self._used)
        while todo:
            fresh = self._sources.get(todo.pop(), set()) - found
            found |= fresh
            todo += fresh
        return not found.isdisjoint(keys)

    def _read_function(self, function: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        nodes = list(ast.walk(function))
        if function.name in _LOADS:
            self.loaded |= _keys(function)
        local, effects = _locals(nodes), _Effects(function.body)
        if _PREPARES.search(function.name):
            self.statistics |= effects.constants if "reset" in function.name else set()
        else:
            self.carried |= effects.carried - local
            if not any(isinstance(node, _LOOPS) and ".step" in _called(node) for node in nodes):  # else it sets up a training loop
                self.overwritten |= effects.overwritten - local
        if any(isinstance(node, ast.Yield) for node in nodes):  # its locals outlive a step
            self.carried |= {key for node in nodes if isinstance(node, _LOOPS) for key in _Effects([node]).carried}

    def _read_flow(self, body: Iterable[ast.AST], guards: set[str], function: str) -> None:
        """Note what flows where. ``guards`` are the keys in the conditions around ``body``."""
        for node in body:
            if isinstance(node, _FUNCTIONS):
                self._read_flow(node.body, set(), node.name)
            elif isinstance(node, ast.If | ast.While):
                self._read_flow([*node.body, *node.orelse], guards | _keys(node.test), function)
            elif isinstance(node, ast.Break | ast.Continue | ast.Raise):
                self._used |= guards
            elif isinstance(node, ast.Yield) or (isinstance(node, ast.Return) and function in _RESULTS):
                self._used |= guards | _keys(node)
            elif isinstance(node, ast.Call) and not _COMPUTES.fullmatch(name := _dotted(node.func)):
                if not (_REPORTS.search(name) or (name.endswith(".step") and node.keywords and not node.args)):
                    self._used |= guards | _keys(node)
            else:
                targets, value = ([f"{function}()", f".{function}"], node.value) if isinstance(node, ast.Return) else _assignment(node)
                for key in targets if value else ():
                    self._sources[key] |= guards | _keys(value) | _indices(node)
                    if (_CLOCKS | self.clocks) & _keys(value):
                        self.clocks.add(key)
                if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
                    self.statistics |= _keys(node.right)
                self._read_flow(ast.iter_child_nodes(node), guards, function)

    def _read_origins(self, tree: ast.AST, loops: Collection[ast.AST]) -> None:
        """Note what the script derives from the restored step or state before it trains."""
        training = {id(node) for node in ast.walk(next(iter(loops)))} if loops else set()
        for node in sorted((node for node in ast.walk(tree) if isinstance(node, ast.stmt)), key=lambda node: node.lineno):
            if id(node) in training:
                continue
            targets, value = _assignment(node)
            if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
                if _dotted(node.value.func).endswith("run.restore"):
                    self.dropped.update(keyword.arg for keyword in node.value.keywords)
                targets, value = [_key(node.value)], node.value  # as in generator.manual_seed(run.steps)
                if _REPORTS.search(_dotted(value.func)) or _dotted(value.func).endswith(".restore"):
                    continue
            elif isinstance(node, ast.For) and node not in loops:  # it fast-forwards a scheduler or an iterator
                targets, value = [key for statement in node.body for key in _keys(statement)], node.iter
            if value is not None and self._mentions_steps(value):
                self.from_steps.update(targets)
            elif value is not None and ({"restore()"} | self.from_restore) & _keys(value):
                self.from_restore.update(targets)

    def _mentions_steps(self, value: ast.AST) -> bool:
        runs = {"run", ".run"} | self.from_restore
        counts = (node.value for node in ast.walk(value) if isinstance(node, ast.Attribute) and node.attr in ("steps", "step"))
        return bool(self.from_steps & _keys(value)) or any(_key(owner) in runs for owner in counts)

    def _skips_ahead(self, loop: ast.For) -> bool:
        """Whether the loop finds its place again after a restart."""
        skips = [node.test for node in loop.body if isinstance(node, ast.If) and isinstance(node.body[-1], ast.Continue)]
        return any(self._mentions_steps(node) or self.from_restore & _keys(node) for node in (loop.iter, *skips))


class _Effects:
    """What one pass through some statements does to the keys that it sets."""

    def __init__(self, body: Iterable[ast.AST]) -> None:
        self.constants: set[str] = set()
        self._needs: dict[str, set[str]] = {}  # key -> those whose values from before the pass it depends on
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
                if isinstance(node, ast.Assign) and _fetches(node.value):  # a new batch, whatever the old one was
                    self._set(targets, set(), None if guards is None else set())
                elif value is not None:
                    self._set(targets, _keys(value), guards)
                    self.constants.update(targets if isinstance(value, ast.Constant) and not isinstance(node, ast.AugAssign) else ())
                if (change := _in_place(node)) is not None:
                    key, read = change
                    owner = self._aliases.get(key, key)
                    self._set([owner], {owner if each == key else each for each in read}, guards)

    def _read_branches(self, node: ast.If, guards: set[str]) -> None:
        """Neither branch sees what the other one sets."""
        before = dict(self._needs)
        self._read(node.body, guards)
        first, self._needs = self._needs, before
        self._read(node.orelse, guards)
        self._needs |= {key: needs | self._needs.get(key, set()) for key, needs in first.items()}

    def _origins(self, keys: Iterable[str]) -> set[str]:
        return {origin for key in keys for origin in self._needs.get(key, {key})}

    def _set(self, targets: Collection[str], read: set[str], guards: set[str] | None) -> None:
        needs = self._origins(read)
        for key in targets:
            self._needs[key] = needs if guards is None else needs | guards | self._needs.get(key, set())
        self._always.update(targets if guards is None else ())


def _locals(nodes: Collection[ast.AST]) -> set[str]:
    """Return the local variables among the nodes of a function."""
    stored = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    shared = {name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
    return (stored | {node.arg for node in nodes if isinstance(node, ast.arg)}) - shared


def _separate_scopes(tree: ast.AST, lines: Collection[int]) -> None:
    """Rename variables that do not outlive a call, so that the ``total`` of an evaluation is not that of the training loop."""
    for function in [node for node in ast.walk(tree) if isinstance(node, _FUNCTIONS)]:
        nodes = list(ast.walk(function))[1:]
        runs = any(function.lineno <= line <= (function.end_lineno or 0) for line in lines)
        if not runs and not any(isinstance(node, (ast.Yield, *_FUNCTIONS)) for node in nodes):
            local = _locals(nodes) - {"run"}
            for node in nodes:
                if isinstance(node, ast.Name) and node.id in local:
                    node.id += f"@{function.lineno}"
                elif isinstance(node, ast.arg) and node.arg in local:
                    node.arg += f"@{function.lineno}"


def _assignment(node: ast.AST) -> tuple[list[str], ast.AST | None]:
    """Return (the keys that a statement sets, what it reads)."""
    if isinstance(node, ast.Assign):
        return [key for target in node.targets for key in _targets(target)], node.value
    if isinstance(node, ast.AnnAssign | ast.NamedExpr):
        return _targets(node.target), node.value
    return (_targets(node.target), node) if isinstance(node, ast.AugAssign) else ([], None)


def _indices(node: ast.AST) -> set[str]:
    """Return the keys that decide where an assignment writes, such as the pointer into a ring buffer."""
    targets = getattr(node, "targets", [getattr(node, "target", None)])
    places = (inner for target in targets if target for inner in ast.walk(target) if isinstance(inner, ast.Subscript))
    return {key for place in places for key in _keys(place.slice)}


def _fetches(value: ast.AST) -> bool:
    """Whether this is ``next(...)``, or a tuple with it as in ``batch, self.upcoming = self.upcoming, next(batches)``."""
    items = value.elts if isinstance(value, ast.Tuple) else [value]
    return any(isinstance(item, ast.Call) and _dotted(item.func) == "next" for item in items)


def _in_place(node: ast.AST) -> tuple[str, set[str]] | None:
    """Return (the key that an operation changes in place, the keys that it reads), or None."""
    if isinstance(node, ast.AugAssign):
        return _key(node.target), _keys(node)
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
        return None
    name, arguments = node.func.attr, {key for argument in (*node.args, *node.keywords) for key in _keys(argument)}
    if out := [keyword.value for keyword in node.keywords if keyword.arg == "out"]:
        return _key(out[0]), {key for argument in node.args for key in _keys(argument)}
    if name in _OVERWRITES:
        return _key(node.func.value), arguments
    if name.startswith("_foreach") and name.endswith("_") and node.args:
        return _key(node.args[0]), arguments
    return (_key(node.func.value), _keys(node)) if re.fullmatch(r"[a-z_]*[a-z]_|assign_\w+", name) else None


def _targets(node: ast.AST) -> list[str]:
    return [key for item in node.elts for key in _targets(item)] if isinstance(node, ast.Tuple | ast.List) else [_key(node)]


def _items(target: ast.AST, source: ast.AST) -> Iterator[tuple[str, str]]:
    """Pair the variables of a loop with what they are items of."""
    if isinstance(source, ast.Call) and isinstance(target, ast.Tuple) and _dotted(source.func) in ("zip", "enumerate"):
        for each, argument in zip(target.elts[_dotted(source.func) == "enumerate" :], source.args, strict=False):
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
    return _key(node.func.value) if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) else ""


def _keys(tree: ast.AST | None) -> set[str]:
    """Return all keys that occur in a piece of code."""
    nodes = list(ast.walk(tree)) if tree else []
    called = {id(node.func) for node in nodes if isinstance(node, ast.Call)}
    found = {_key(node) for node in nodes if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and id(node) not in called}
    return (found | {f"{_key(node).lstrip('.')}()" for node in nodes if id(node) in called}) - {""}


def _called(tree: ast.AST) -> set[str]:
    return {_key(node.func) for node in ast.walk(tree) if isinstance(node, ast.Call)}


def _dotted(node: ast.AST) -> str:
    if isinstance(node, ast.Attribute):
        return f"{_dotted(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def _loops_around(tree: ast.AST, line: int) -> list[ast.For | ast.While]:
    """Return the loops that contain a line within its function, innermost first."""
    around = [node for node in ast.walk(tree) if isinstance(node, _LOOPS + _FUNCTIONS) and node.lineno <= line <= (node.end_lineno or 0)]
    loops = []
    for node in reversed(around):
        if not isinstance(node, _LOOPS):
            break
        loops.append(node)
    return loops


def _iterated(source: ast.AST, tree: ast.AST | None) -> set[str]:
    """Return the keys that a loop over ``source`` runs through, also behind ``bar = tqdm(loader)``."""
    if isinstance(source, ast.Call):
        if _dotted(source.func) in ("range", "len"):
            return set()
        return {key for argument in source.args for key in _iterated(argument, tree)}
    if not isinstance(source, ast.Name | ast.Attribute | ast.Subscript):
        return set()
    wrappers = (value for targets, value in map(_assignment, ast.walk(tree)) if _key(source) in targets) if tree else ()
    bars = [value for value in wrappers if isinstance(value, ast.Call) and re.search("tqdm|track|enumerate", _dotted(value.func))]
    return {_key(source)}.union(*(_iterated(bar, None) for bar in bars))
