"""Follows values through one file of a script, to find the variables that carry into training.

A variable "carries" if a loop reads it before it sets it, and computes its next value from it. It
reaches training if it flows into a gradient, a scheduler's ``step``, a learning rate, a part that
``run.step`` gets, or a comparison that ends a loop. Flows ignore the order of the statements.
So they end at a name with several uses, and do not enter a function with several callers.
"""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from typing import Any, NamedTuple

from keepstep.common.script_loops import list_stores, read_last_name, walk_scope

_GROWING_METHODS = ("append", "extend", "update", "add_")
_RATE_NAMES = ("lr", "learning_rate")
_COMPREHENSIONS = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp


class Variable(NamedTuple):
    """A variable, or its attribute or item ``member``. ``scope`` is None unless it is local."""

    scope: ast.AST | None
    name: str
    member: str | None = None


_TRAINING = Variable(None, "<training>")
_POSITION = Variable(None, "<position>")  # ``run.steps``, ``data.epoch``, the restored step
_RESTORED = Variable(None, "<restored>")
_Flow = tuple[set[Variable], Variable]  # the sources, and their target


class ValueFlow:
    """The flows between a module's variables. ``part_names`` may hold weights."""

    def __init__(
        self, module: ast.AST, part_names: Collection[str], variables: Mapping[str, Any]
    ) -> None:
        functions = [node for node in ast.walk(module) if isinstance(node, ast.FunctionDef)]
        self._part_names = part_names
        self._variables = variables
        calls = Counter(
            ast.unparse(node.func).removeprefix("self.")
            for node in ast.walk(module)
            if isinstance(node, ast.Call)
        )
        self._functions = {each.name: each for each in functions if calls[each.name] == 1}
        self._scopes = {node: function for function in functions for node in walk_scope(function)}
        self._locals = {(scope, _read_bound_name(node)) for node, scope in self._scopes.items()}
        self._flows = {node: list(self._list_flows(node)) for node in ast.walk(module)}

    def find_carried(self, loop: ast.AST, step_loop: ast.AST, outer: ast.AST) -> set[Variable]:
        """Return what ``loop`` carries. ``step_loop`` is the innermost, ``outer`` the outermost."""
        changed = {target for node in ast.walk(loop) for _, target in self._flows[node]}
        candidates = changed.intersection(self._list_exposed(loop, set()))
        carried = {each for each in candidates if each in self._reach(each, self._flows)}
        match loop:
            case ast.For(ast.Tuple([index, _]), ast.Call(ast.Name("enumerate"), [_], [])):
                carried.add(self._name(index))
        # A counter that starts from the restored position needs no saving.
        carried -= self._reach(_POSITION, self._flows.keys() - set(ast.walk(step_loop)))
        reused = self._find_reused(outer)
        return {each for each in carried if _TRAINING in self._reach(each, self._flows, reused)}

    def _find_reused(self, outer: ast.AST) -> set[Variable]:
        """Return the variables that training gives an unrelated value in several places."""
        beside = {node for node in self._flows if self._scopes.get(node) is self._scopes.get(outer)}
        counts = Counter(
            target
            for node in self._flows.keys() - beside | set(ast.walk(outer))
            for sources, target in self._flows[node]
            if target not in sources and target.name.isidentifier()
        )
        return {variable for variable, count in counts.items() if count > 1}

    def list_restored(self, step_loop: ast.AST) -> set[Variable]:
        """Return the variables that the script takes from the restored state before the loop."""
        return self._reach(_RESTORED, self._flows.keys() - set(ast.walk(step_loop)))

    def _reach(
        self, origin: Variable, nodes: Iterable[ast.AST], avoided: Set[Variable] = frozenset()
    ) -> set[Variable]:
        """Return all that ``origin`` flows into through these nodes, but not beyond ``avoided``."""
        flows = [flow for node in nodes for flow in self._flows[node]]
        reached: set[Variable] = set()
        newest = {origin}
        while newest:
            newest = {target for sources, target in flows if sources & (newest - avoided)} - reached
            reached |= newest
        return reached

    def _list_exposed(self, node: ast.AST, stored: set[Variable]) -> Iterator[Variable]:
        """Yield what the code reads before it stores it. Add what it stores to ``stored``."""
        variable = self._name(node.target if isinstance(node, ast.AugAssign) else node)
        if isinstance(node, ast.arg) or isinstance(getattr(node, "ctx", None), ast.Store):
            # Setting ``counts[label]`` keeps the other items.
            stored.update([variable] if read_last_name(node) else [])
        elif stored.isdisjoint([variable, variable._replace(member=None)]):
            yield variable
        children = list(ast.iter_child_nodes(node))
        if isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr | _COMPREHENSIONS):
            children.reverse()  # into the order in which they run
        stored_in_else = set(stored)
        if isinstance(node, ast.If):  # neither branch sees what the other stores
            children = [node.test, *node.body]
            yield from self._list_exposed(ast.Module(node.orelse, []), stored_in_else)
        for child in children:
            yield from self._list_exposed(child, stored)
        stored |= stored_in_else

    def _list_flows(self, node: ast.AST) -> Iterator[_Flow]:
        """Yield the flows of one node, without those of the nodes inside it."""
        match node:
            case ast.Assign():
                for target, value in list_stores([node]):
                    yield from self._assign(target, value)
            case ast.AugAssign(target):
                yield from self._assign(target, node)
            case ast.For(target):
                yield from self._assign(target, ast.Pass())
            case ast.NamedExpr(target, value) | ast.AnnAssign(target, _, ast.expr() as value):
                yield from self._assign(target, value)
            case ast.Return(ast.expr() as value) if node in self._scopes:
                for index, item in enumerate(value.elts if type(value) is ast.Tuple else [value]):
                    yield self._read(item), Variable(self._scopes[node], "<return>", str(index))
                    yield self._read(item), Variable(self._scopes[node], "<return>")
            case ast.If(ast.Compare() as test, [*_, ast.Break()]) | ast.While(test):
                yield self._read(test), _TRAINING
            case ast.Expr(ast.Call(ast.Attribute(owner, method))) if method in _GROWING_METHODS:
                # A meter's ``update`` adds, but that of a dict replaces.
                if not isinstance(self._variables.get(read_last_name(owner)), dict):
                    yield self._read(node), self._name(owner)
                    yield self._read(node) - self._read(owner), self._name_newest(owner)
            case ast.Call():
                yield from self._list_call_flows(node)

    def _assign(self, target: ast.expr, value: ast.AST) -> Iterator[_Flow]:
        function = self._find_function(value)
        for index, item in enumerate(target.elts if isinstance(target, ast.Tuple) else [target]):
            is_one_result = function and item is not target
            results = {Variable(function, "<return>", str(index))}
            sources = results if is_one_result else self._read(value)
            yield sources, self._name(item)
            if not isinstance(item, ast.Name) and read_last_name(item) in _RATE_NAMES:
                yield sources, _TRAINING

    def _list_call_flows(self, call: ast.Call) -> Iterator[_Flow]:
        if function := self._find_function(call):
            names = [each.arg for each in function.args.args if each.arg != "self"]
            keywords = [(keyword.arg or "", keyword.value) for keyword in call.keywords]
            for name, value in [*zip(names, call.args, strict=False), *keywords]:
                yield self._read(value), Variable(function, name)
        match call.func:
            case ast.Attribute(_, "backward" | "gradient" | "apply_gradients") | ast.Call(
                ast.Attribute(_, "grad" | "value_and_grad")
            ):
                yield self._read(call), _TRAINING
            case ast.Attribute(_, "step"):  # the other keywords of ``run.step`` are metrics
                parts = [each.value for each in call.keywords if each.arg in self._part_names]
                yield self._read(ast.Tuple([*call.args, *parts])), _TRAINING

    def _read(self, code: ast.AST) -> set[Variable]:
        """Return the variables from which the code computes its value."""
        if function := self._find_function(code):
            return {Variable(function, "<return>")}
        own = {self._name(code)} if read_last_name(code) else set()
        match code:
            case ast.Attribute(_, "steps" | "epoch"):
                return {_POSITION}
            case ast.Attribute(owner, "step") if read_last_name(owner) != "self":
                return {_POSITION}
            case ast.Call(ast.Attribute(_, "restore")):
                return {_RESTORED}
            case ast.Subscript(ast.Name() as owner, ast.UnaryOp(ast.USub(), ast.Constant(1))):
                return {self._name_newest(owner)}
            case ast.Subscript(ast.Name(name)) if name in self._part_names:
                own.add(_RESTORED)
        return own.union(*map(self._read, ast.iter_child_nodes(code)))

    def _find_function(self, code: ast.AST) -> ast.FunctionDef | None:
        """Return the function of this file that the code calls, if it is such a call."""
        match code:
            case ast.Call(ast.Name(name) | ast.Attribute(ast.Name("self"), name)):
                return self._functions.get(name)
        return None

    def _name_newest(self, history: ast.AST) -> Variable:
        """Return the variable for ``history[-1]``, which carries none of the earlier items."""
        return self._name(history)._replace(member="<newest>")

    def _name(self, code: ast.AST) -> Variable:
        """Return the variable for code such as ``sums["loss"].data``. Other code has no name."""
        if isinstance(code, ast.Attribute | ast.Subscript):
            owner = self._name(code.value)
            is_first = isinstance(code.value, ast.Name)
            return owner._replace(member=read_last_name(code) or None) if is_first else owner
        scope, name = self._scopes.get(code), read_last_name(code)
        return Variable(scope if (scope, name) in self._locals else None, name)


def _read_bound_name(node: ast.AST) -> str | None:
    """Return the local name that a node binds. ``self`` is one object for all methods."""
    match node:
        case ast.arg(name) | ast.Name(name, ast.Store()) if name != "self":
            return name
    return None


def list_targets(statements: list[ast.stmt]) -> Iterator[ast.expr]:
    """Yield what the statements assign to in any case."""
    yield from (each.target for each in statements if isinstance(each, ast.AugAssign))
    for target, _ in list_stores(statements):
        yield from target.elts if isinstance(target, ast.Tuple) else [target]


def count_train_calls(code: Iterable[ast.AST]) -> int:
    calls = (node for each in code for node in ast.walk(each) if isinstance(node, ast.Call))
    return sum(getattr(call.func, "attr", "") == "train" for call in calls)
