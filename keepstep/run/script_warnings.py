"""Warns about what a restart would get wrong in a script.

- A loop has work after ``run.step``, or ignores the restored step.
- An object with a ``state_dict``, or a random generator, changes but is not saved.
- A best score, or a variable that reaches training, carries from step to step but is not saved.
- The top of an epoch sets such a variable or a model's mode, and a restart would do that again.

Verification finds the other state that a step reads. State that is read only later, such as a
hand-written average of weights, is the user's.
"""

from __future__ import annotations

import math
import sys
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice, pairwise
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from keepstep.common.script_flow import ValueFlow, count_train_calls, list_targets
from keepstep.common.script_loops import (
    StepLoop,
    find_best_scores,
    find_step_loops,
    read_last_name,
)
from keepstep.common.user_code import find_calls, user_files
from keepstep.protocol.reasons import EventReason
from keepstep.run.agent_link import AgentLink
from keepstep.run.training import Training
from keepstep.state.arrays import is_array, is_number, isinstance_by_name, sample_values
from keepstep.state.parts import get_part_state
from keepstep.state.tree import StateError

WORK_AFTER_STEP = (
    "The work at {place} comes after run.step, so a restart can skip it once. "
    "Move it before run.step"
)
RESTARTED_LOOP = (
    "Training resumed after step {step}, but the loop at {place} always runs its full number "
    "of iterations. The job may train longer than you asked. "
    "{remedy}"
)
COUNT_STEPS = "Use `while run.steps < N:`, or start the range at `run.steps`"
COUNT_EPOCHS = "Use `for epoch in run.epochs(N):`, and pass your data to run.restore"
MISCOUNTED_LOOP = (
    "run.step: the loop at {place} counts epochs, but starts at a number of steps. "
    f"After a restart, it would end too early. {COUNT_EPOCHS}"
)
EXIT_AFTER_STEP = (
    "run.step: line {line} leaves the loop at {place} after run.step. A restart from that step "
    "would skip it, and train on. Move its `if` to the top of that loop. For a limit of batches, "
    "use the index from run.enumerate"
)
EMPTY_PASS = (
    "Training resumed after the last batch of an epoch, so the loader's first pass was empty. "
    "Check that the loop at {place} ran once for each epoch. "
    "If it did not, let run.steps end that loop"
)


def check_loops(training: Training, agent: AgentLink, generation: int) -> None:
    """Read the loops around ``run.step``, before its first step counts. Raises StateError."""
    epoch_ends = training.data.epoch_ends
    loops = find_loops(training)
    for inner, loop in pairwise(loops):
        if loop.start == "steps" and inner.is_for:
            raise StateError(MISCOUNTED_LOOP.format(place=loop.place))
        training.stage.must_repeat_step |= loop.start not in ("", "epoch")
    # An endless source (``Batches.forever``) in a single loop has no work between its epochs.
    epoch_ends.includes_endless = len(loops) != 1
    # The innermost loop comes first. If snapshots can wait past the end of an epoch, a restart
    # cannot skip the work in the outer loops.
    counts_epochs = training.epochs.number is not None
    if counts_epochs and loops and loops[0].exits:
        raise StateError(EXIT_AFTER_STEP.format(line=loops[0].exits[0], place=loops[0].place))
    can_delay = epoch_ends.can_delay() or (counts_epochs and training.epochs.is_inside_pass)
    for loop in loops[:1] if can_delay else loops:
        if loop.work:
            text = WORK_AFTER_STEP.format(place=loop.work)
            agent.warn(EventReason.WORK_SKIPPED, f"{loop.work} {generation}", text)
    # The remaining warnings are about a resumed training that counts by itself.
    if counts_epochs or not (training.steps and loops):
        return
    outer = loops[-1]
    if outer.is_fixed:
        remedy = COUNT_EPOCHS if len(loops) > 1 else COUNT_STEPS
        text = RESTARTED_LOOP.format(place=outer.place, step=training.steps, remedy=remedy)
        agent.warn(EventReason.LOOP_STARTS_OVER, outer.place, text)
    elif len(loops) > 1 and outer.is_for and epoch_ends.began_with_empty_pass():
        agent.warn(EventReason.STATE_CHANGED, outer.place, EMPTY_PASS.format(place=outer.place))


def find_loops(training: Training) -> list[StepLoop]:
    """Return the script's loops around its current call, innermost first, within the stage."""
    try:
        return find_step_loops(find_calls(), training.parts.values(), training.stage.caller.loops)
    except RecursionError:  # a huge expression
        return []


UNSAVED_OBJECT = (
    "{name} ({type}) changes during training but is not saved, so a restart sets it back. "
    "Pass it to {receiver}"
)
UNSAVED_SCORE = (
    "The best score {name} is not saved. After a restart, a worse model can replace the best one."
)
RESTORE_SCORE = (
    "Restore it with `{name} = run.restore(best={name}, ...).best`, "
    "and pass it to each step: `run.step(best={name})`"
)
KEEP_SCORE_IN_CALLBACK = "Keep it in an attribute of a callback"
UNSAVED_VARIABLE = (
    "{name} carries a value from step to step into the training, but is not saved. "
    "So a restart sets it back. Keep it in a dict that you pass to run.restore. "
    "For the index of a batch, use run.enumerate"
)
_USE_EPOCHS = "write the outer loop as `for epoch in run.epochs(N):`"
SET_AT_TOP = (
    "{name} carries a value from step to step into the training, and the top of an epoch sets it. "
    "A restart inside the epoch sets it again, which changes the result. "
    "Keep it in a dict that you pass to run.restore"
)
MODE_AT_TOP = (
    "The model has changed its mode inside an epoch, and only the top of an epoch calls train(). "
    "A restart inside the epoch calls it early, which changes the result. "
    f"Call train() after you evaluate, or {_USE_EPOCHS}"
)

# Limits that keep a check short, whatever datasets the script holds.
MAX_LIST_ITEMS = 64
MAX_DICT_ITEMS = 1024
MAX_WALKED_OBJECTS = 200_000
MAX_SAMPLED_ARRAYS = 8
MAX_SAMPLED_NUMBERS = 64
_GENERATORS = (
    "random.Random",
    "numpy.random.Generator",
    "numpy.random.RandomState",
    "torch.Generator",
)


class _Sample(NamedTuple):
    """A few values of an object, to compare with later ones. It keeps no tensor alive."""

    source: Callable[[], Any]  # returns the object, or None once it is gone
    values: list[object]


class _Carried(NamedTuple):
    """A value that the script carries from step to step, in a variable or in a member of it."""

    variable: str
    member: str | None
    warning: str  # with the placeholder {name}
    # It is checked once it is another object. Until then, it may equal a saved value by chance.
    first_value: object = None

    def read(self, variables: Mapping[str, Any]) -> Any:
        value = variables.get(self.variable)
        return _read_members(value).get(self.member) if self.member else value


class UnsavedStateWatch:
    """Watches the script's variables during one training.

    ``warn`` takes a key and a text.
    """

    def __init__(self, training: Training, warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self._training = training
        self._steps = 0
        self._first_check = 2 if training.steps else 1  # do not slow down a recovery
        self._next_check: float = self._first_check
        self._samples: dict[str, _Sample] = {}
        self._carried: list[_Carried] = []  # those that have not changed yet
        self._first_modes: dict[str, str] | None = None  # if only the top of an epoch sets them

    def step_finished(self, metrics: Mapping[str, Any]) -> None:
        """Count a finished step, and warn about state that has changed outside the parts.

        Objects are compared at steps 1, 2, 4, 8 and so on. This never raises.
        """
        self._steps += 1
        saved = [*self._training.parts.values(), *(self._training.owners or ())]
        try:
            if self._steps == self._first_check:
                self._read_script()
            if self._carried:
                self._check_carried(saved)
            if self._first_modes:
                self._check_modes()
            if self._steps == self._next_check:
                self._next_check *= 2
                self._check_objects(saved)
        except Exception as error:  # the script's objects can be anything
            print(f"keepstep: Stopped looking for unsaved state: {error!r}", file=sys.stderr)
            self._next_check = math.inf
            self._carried = []

    def _read_script(self) -> None:
        """Find what the script carries from step to step, and what the top of an epoch sets."""
        training = self._training
        variables = _read_variables()
        is_own_loop = training.owners is None
        remedy = RESTORE_SCORE if is_own_loop else KEEP_SCORE_IN_CALLBACK
        self._carried = list(_find_scores(variables, f"{UNSAVED_SCORE} {remedy}"))
        loops = find_loops(training) if is_own_loop else []
        # Without a position in the epoch, its top does not run twice.
        top = loops[1].top if len(loops) > 1 and training.data.list_open_passes() else []
        set_at_top = {read_last_name(each) for each in list_targets(top)}
        counts_epochs = training.epochs.number is not None
        top_warning = SET_AT_TOP if counts_epochs else f"{SET_AT_TOP}, and {_USE_EPOCHS}"
        weight_names = [name for name, part in training.parts.items() if _holds_arrays(part)]
        modules = {loop.module for loop in loops}
        flows = {module: ValueFlow(module, weight_names, variables) for module in modules}
        for loop in loops:
            flow = flows[loop.module]
            for found in flow.find_carried(loop.node, loops[0].node, loops[-1].node):
                _, variable, member = found
                carried = _Carried(variable, member, UNSAVED_VARIABLE)
                if (member or variable) in set_at_top and not (member and counts_epochs):
                    self._warn_about(carried._replace(warning=top_warning), variables)
                elif (value := carried.read(variables)) is None or is_number(value):
                    self._carried.append(carried._replace(first_value=value))
                # ``_check_objects`` names the stateful ones. A restored one may be saved as a copy.
                elif not (_is_stateful(value) or found in flow.list_restored(loops[0].node)):
                    self._carried.append(carried)
        if top and not counts_epochs and count_train_calls([loops[0].module]) == 1:
            self._first_modes = training.modes.state() if count_train_calls(top) else None

    def _check_modes(self) -> None:
        training = self._training
        if training.modes.state() != self._first_modes and training.data.list_open_passes():
            self._first_modes = None
            self._warn("mode", MODE_AT_TOP)

    def _check_objects(self, saved: list[Any]) -> None:
        """Warn about each unsaved object that differs from its sample of the last check."""
        earlier_samples = self._samples
        self._samples = {}
        stateful = {name: value for name, value in _list_values() if _is_stateful(value)}
        # Spare most scripts the walk through their parts.
        if set(map(id, stateful.values())) <= set(map(id, saved)):
            return
        known_ids = {id(value) for value in walk_objects(saved)}
        # Beside saved data, another loader is for validation, and needs no position.
        has_saved_data = self._training.owners is not None or any(map(_is_loader, saved))
        receiver = "run.restore" if self._training.owners is None else "the KeepStep callback"
        for name, value in stateful.items():
            if id(value) in known_ids or (has_saved_data and _is_loader(value)):
                continue
            now = self._samples[name] = _take_sample(value, known_ids)
            known_ids.add(id(value))  # another name for it needs no second warning
            before = earlier_samples.get(name)
            if before and before.source() is value and before.values != now.values:
                kind = type(value).__name__
                self._warn(name, UNSAVED_OBJECT.format(name=name, type=kind, receiver=receiver))

    def _check_carried(self, saved: list[Any]) -> None:
        """Warn about each carried value that has changed for the first time, unless it is saved."""
        variables = _read_variables()
        waiting = []
        for carried in self._carried:
            value = carried.read(variables)
            is_cleared = isinstance(value, list | dict | deque) and not value
            if value is carried.first_value or is_cleared:  # ``==`` would wait for the GPU
                waiting.append(carried)
            elif not _holds_value(saved, value):
                self._warn_about(carried, variables)
        self._carried = waiting

    def _warn_about(self, carried: _Carried, variables: Mapping[str, Any]) -> None:
        name = carried.variable
        if carried.member:
            name = _name_member(name, variables.get(name), carried.member)
        self._warn(name, carried.warning.format(name=name))


def _holds_arrays(part: Any) -> bool:
    return any(is_array(each) and each.shape for each in walk_objects([part]))


# -- the script's variables


def _read_variables() -> dict[str, Any]:
    """Return the variables of the user's running code. An inner function's hide the outer ones."""
    variables: dict[str, Any] = {}
    for user_frame in reversed(find_calls()):
        variables |= user_frame.variables
    return {name: value for name, value in variables.items() if not name.startswith("__")}


def _list_values() -> Iterator[tuple[str, Any]]:
    """Yield the script's variables, and then the members of its own objects, with their names."""
    variables = _read_variables()
    yield from variables.items()
    for variable, holder in variables.items():
        if _is_scripts_own(holder):
            for key, member in _read_members(holder).items():
                yield _name_member(variable, holder, key), member


def _find_scores(variables: Mapping[str, Any], warning: str) -> Iterator[_Carried]:
    """Yield the best scores of the running code, and of the classes of its variables."""
    files = {user_frame.file for user_frame in find_calls()}
    for value in variables.values():
        files.update(user_files(type(value)))
    names = {name for file in files for name in find_best_scores(file)}
    for variable, value in variables.items():
        if variable in names:
            yield _Carried(variable, None, warning, value)
        members = _read_members(value) if _is_scripts_own(value) else {}
        for key in names & members.keys():
            yield _Carried(variable, key, warning, members[key])


def _name_member(variable: str, holder: Any, key: Any) -> str:
    is_container = issubclass(type(holder), dict | list | tuple | deque)
    return f"{variable}[{key!r}]" if is_container else f"{variable}.{key}"


def _is_scripts_own(value: Any) -> bool:
    """Whether the value is a plain container, or an object of one of the user's classes."""
    kind = type(value)
    return (
        issubclass(kind, dict | list | tuple | deque | SimpleNamespace)
        or isinstance_by_name(value, "argparse.Namespace")
        or bool(user_files(kind))
    )


def _is_stateful(value: Any) -> bool:
    if value is getattr(sys.modules.get("torch"), "default_generator", None):
        return False  # each snapshot has it
    return hasattr(type(value), "load_state_dict") or isinstance_by_name(value, *_GENERATORS)


def _is_loader(value: Any) -> bool:
    is_module = isinstance_by_name(value, "torch.nn.Module")
    return _is_stateful(value) and hasattr(type(value), "__iter__") and not is_module


def _holds_value(saved: list[Any], value: Any) -> bool:
    """Whether the script keeps the value in a saved object. A number may be a float32 there."""
    if not is_number(value) and any(value is each for each in walk_objects(saved)):
        return True
    number = _to_number(value)
    if number is None:
        return not (is_array(value) or _is_scripts_own(value))  # such as NaN, or a text
    # A library's object does not count: ReduceLROnPlateau has the best score by itself.
    others = map(_to_number, walk_objects(saved, enters=_is_scripts_own))
    return any(other is not None and math.isclose(other, number, rel_tol=1e-6) for other in others)


def _to_number(value: Any) -> float | None:
    """Return the value of a number or of an array with one element. None for all else, and NaN."""
    if is_array(value) and math.prod(value.shape) == 1:
        samples = sample_values(value)
        value = None if samples is None else samples[0]
    return float(value) if is_number(value) and not math.isnan(value) else None


# -- looking into objects. We never call ``state_dict``, because that may be a collective.


def _read_members(value: Any) -> dict[Any, Any]:
    """Return a container's items, or an object's attributes without its properties."""
    kind = type(value)
    if issubclass(kind, dict):
        return dict(islice(dict.items(value), MAX_DICT_ITEMS))
    if issubclass(kind, list | tuple | deque):
        first_index = max(0, len(value) - MAX_LIST_ITEMS)  # a history has its news at the end
        return {index: value[index] for index in range(first_index, len(value))}
    is_code = issubclass(kind, type | ModuleType | FunctionType)
    if is_code or not kind.__dictoffset__ or isinstance_by_name(value, "keepstep.run.api.Run"):
        return {}
    return dict(object.__getattribute__(value, "__dict__"))


def walk_objects(
    roots: Iterable[Any],
    skipped_ids: Collection[int] = (),
    enters: Callable[[Any], bool] = lambda value: True,
) -> Iterator[Any]:
    """Yield the roots and all that they hold, nearest first. Yield each object only once."""
    queue = deque(roots)
    seen_ids = set(skipped_ids)
    while queue and len(seen_ids) < len(skipped_ids) + MAX_WALKED_OBJECTS:
        value = queue.popleft()
        # Python may use one object for equal numbers, so their ids mean nothing.
        if id(value) in seen_ids and not is_number(value):
            continue
        seen_ids.add(id(value))
        yield value
        members = _read_members(value) if enters(value) else {}
        # An optimizer does not save its weights, and a scheduler does not save its optimizer.
        if "lr" in members:
            members.pop("params", None)
        if isinstance_by_name(value, "torch.optim.lr_scheduler.LRScheduler"):
            members.pop("optimizer", None)
        queue.extend(members.values())


def _take_sample(value: Any, saved_ids: Collection[int]) -> _Sample:
    """Sample what an object holds, apart from the objects with ``saved_ids``."""
    if isinstance_by_name(value, *_GENERATORS):
        state = get_part_state(value)
        # Some generators allow no weak reference, and all are small.
        return _Sample(lambda: value, state.tolist() if is_array(state) else [repr(state)])
    if isinstance_by_name(value, "torch.nn.Module"):
        # Only its weights count. A wrapper such as DDP has counters, and eval() sets flags.
        weights = [weight for weight in value.parameters() if id(weight) not in saved_ids]
        weights.sort(key=lambda weight: not weight.requires_grad)
        return _Sample(weakref.ref(value), _sample_leaves(weights))
    return _Sample(weakref.ref(value), _sample_leaves(walk_objects([value], saved_ids)))


def _sample_leaves(values: Iterable[Any]) -> list[object]:
    """Return the first numbers among ``values``, and samples of the first arrays, to compare."""
    leaves = list(values)
    numbers = islice(filter(is_number, leaves), MAX_SAMPLED_NUMBERS)
    samples = map(sample_values, islice(filter(is_array, leaves), MAX_SAMPLED_ARRAYS))
    return [*map(repr, numbers), *(each.tobytes() for each in samples if each is not None)]
