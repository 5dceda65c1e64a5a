"""Saves the plain attributes of callbacks, trainers and models: those that changed since training
began.

All other attributes keep the values from the script, so you can change ``patience``, for example,
before a restart. Whatever training changed in place is restored in place, because the script may
hold references to it.
"""

from __future__ import annotations

import inspect
import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any

from keepstep.frameworks.attributes.allowlist import RestoreAllowlist
from keepstep.frameworks.attributes.kinds import (
    FUNCTIONS,
    KERAS,
    TRAINERS,
    find_library_attributes,
    has_state_dict,
    is_module,
    is_tool,
    package_of,
    set_field,
)
from keepstep.frameworks.attributes.values import (
    LOAD_ERRORS,
    DisallowedValueError,
    KnownObjects,
    UnsavableValueError,
    ValueLoader,
    ValueNode,
    ValueSaver,
)
from keepstep.frameworks.attributes.watches import (
    WATCHED_ITEMS,
    FieldsWatch,
    ValueWatch,
    WatchFactory,
)
from keepstep.reasons import EventReason
from keepstep.state.elastic import trees_equal
from keepstep.state.model_files import (
    SOURCES,
    SUFFIXES,
    FolderRelocation,
    copy_named_file,
    current_folders,
    describe_loss,
)
from keepstep.state.pickle_guard import restrict_pickle
from keepstep.state.tree import SCALARS, StateError

UNSAVED = (
    "The attribute {path} holds {what}, which cannot be saved, "
    "so it starts over after a restart. Use numbers, strings, arrays and containers. "
    "Or create an object with state_dict and load_state_dict before training begins"
)
NOT_ALLOWED = (
    "The attribute {path} holds {what}, which a checkpoint may not put there, "
    "so it starts over after a restart. "
    "Create it before training begins, or keep a number or a string in another attribute and "
    "derive it from that"
)
UNRESTORED = (
    "The saved value of {path} does not fit your script ({error}), so it starts over. "
    "Create this attribute before training begins"
)
FLAG_WITHHELD = (
    "The attribute {path} started over after the restart, "
    "because it was set together with {lost}, which cannot be saved. "
    "Create that before training begins"
)
OWN_STATE = "state_dict()"  # key beside the attributes
FILES = "files()"  # key beside the owners
# values; a larger attribute is left to its owner's state_dict, so that snapshots do not have it
# twice.
SMALL = 65536
_SET_BY_KERAS = frozenset({"params", "model", "_model", "progbar"})


def name_by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Name objects by their class, with a number from the second of a class on."""
    named = {}
    counts = Counter[str]()
    for each in objects:
        name = type(each).__qualname__
        counts[name] += 1
        named[name if counts[name] == 1 else f"{name}#{counts[name]}"] = each
    return named


class _ShardedWatcher(WatchFactory):
    """Creates watches, also for the shards of models that FSDP or DeepSpeed has wrapped."""

    def watch_sharded(self, model: Any, depth: int) -> ValueWatch:
        # It imports torch.
        from keepstep.integrations.trainers.sharded_attributes import watch_sharded

        return watch_sharded(model, self, depth)


class AttributeTracker:
    """A part with the attributes of ``owners``.

    Create it after the hooks for the start of training have run.

    ``parts`` are objects that are saved elsewhere. For a torch module among the owners, that must
    include its weights. An owner's own ``state_dict`` is saved too, unless it is a part or belongs
    to Lightning. ``warn`` is ``RankReporter.warn``.
    """

    def __init__(
        self,
        owners: Mapping[str, Any],
        parts: Mapping[str, Any],
        warn: Callable[[EventReason, str, str], None],
    ) -> None:
        self.attribute_owners = dict(owners)
        self._warn = warn
        self._known = KnownObjects({**parts, **owners})
        self._allowlist = RestoreAllowlist(
            {package_of(type(owner)) for owner in owners.values()}
            - TRAINERS
            - KERAS
            - {"torch", "keepstep"}
        )
        self._owners: dict[str, FieldsWatch] = {}
        # By path of an object: its attributes that training had set to True at the last snapshot.
        self._flags: dict[str, set[Any]] = {}
        # By that path and a lost attribute: the flags that were set together with it.
        self._guards: dict[str, dict[Any, set[Any]]] = {}
        # Object, its path, flag, lost attribute.
        self._withheld: list[tuple[FieldsWatch, str, Any, Any]] = []
        watcher = _ShardedWatcher(self._known, self._allowlist)
        for name, owner in owners.items():
            for key, each, managed in _holders(name, owner):
                self._owners[key] = FieldsWatch(
                    each, watcher, 0, weights=False, skipped=_skipped_attributes(each) | managed
                )
                self._owners[key].locked = _keras_paths(each) | _trainer_constants(each)
        self._name_keys()
        self._files = {
            path
            for name in owners.keys() & self._owners.keys()
            for path in _constant_files(self._owners[name])
        }
        stateful = {name: owner for name, owner in owners.items() if has_state_dict(owner)}
        self._with_state = {
            name
            for name, owner in stateful.items()
            if package_of(type(owner).state_dict) not in TRAINERS
        }
        in_parts = set(map(id, parts.values()))
        saved_elsewhere = {
            name
            for name, owner in stateful.items()
            if id(owner) in in_parts or hasattr(owner, "state_key")
        }
        self._asked = self._with_state - saved_elsewhere

    def _name_keys(self) -> None:
        """Name the objects that dicts may use as keys.

        Attributes come first: a restart may skip the work that has filled a dict.
        """
        held = [
            found for name, owner in self._owners.items() for found in _held_values(name, owner)
        ]
        for path, value in held:
            self._known.add_key(path, value)
        for path, value in held:
            for index, key in (
                enumerate(islice(value, WATCHED_ITEMS)) if isinstance(value, dict) else ()
            ):
                self._known.add_key(f"{path}#{index}", key)

    def keep_changes(self, earlier: AttributeTracker, changes: Mapping[str, Any]) -> None:
        """Also save ``changes``, a result of ``earlier.state_dict()``.

        Use it for work before training that a restart leaves out.
        """
        for name in changes.keys() & self._owners.keys():
            self._owners[name].rewind(earlier._owners[name], changes[name])

    # -- saving

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes that changed since training began, by owner.

        Warn about those that cannot be saved.
        """
        self._warn_about_withheld_flags()
        saver = ValueSaver(self._known, self._allowlist)
        state = {}
        for name, owner in self._owners.items():
            if name not in self._asked and owner.is_untouched():
                continue
            unsaved: dict[str, Any] = {}
            changes = self._changes(owner, name, saver, unsaved)
            if name in self._with_state:
                changes = {key: node for key, node in changes.items() if _size(node) <= SMALL}
                unsaved = {}
            if name in self._asked:
                changes[OWN_STATE] = owner.value.state_dict()
            for path, value in unsaved.items():
                if path.removeprefix(f"{name}.").partition(".")[0] not in find_library_attributes(
                    KERAS, owner.value
                ):  # Keras creates it again
                    self._warn(
                        EventReason.STATE_NOT_SAVED,
                        path,
                        UNSAVED.format(path=path, what=_describe(value)),
                    )
            if changes:
                state[name] = changes
        files = {
            path: path in saver.files
            for path in sorted(saver.files | self._files)
            if os.path.exists(path)
        }
        if files:
            state[FILES] = {
                "location": current_folders(),
                "changed": {os.path.abspath(path): changed for path, changed in files.items()},
            }
        return state

    def _changes(
        self, parent: FieldsWatch, path: str, saver: ValueSaver, unsaved: dict[str, Any]
    ) -> dict[Any, ValueNode]:
        now = parent.fields()
        found = {}
        for key in parent.watches | now:
            watch = parent.watches.get(key)
            if key not in now:
                found[key] = {"deleted": True}
            elif type(watch) is not ValueWatch or now[key] is not watch.value or watch.dirty:
                seen = len(saver.seen)
                try:
                    node = self._change(watch, now[key], f"{path}.{key}", saver, unsaved)
                    if node:
                        if not parent.may_restore(key):
                            raise DisallowedValueError(now[key])
                        found[key] = node
                except Exception as error:
                    # The script's objects can be anything, and must not end training.
                    while len(saver.seen) > seen:  # nothing may refer to the parts of this value
                        saver.seen.popitem()
                    found[key] = {"lost": True}
                    if isinstance(error, DisallowedValueError):
                        text = NOT_ALLOWED.format(path=f"{path}.{key}", what=_describe(error.value))
                        self._warn(EventReason.STATE_NOT_SAVED, f"{path}.{key}", text)
                    elif not _has_only_tools(now[key]):
                        unsaved[f"{path}.{key}"] = (
                            error.value if isinstance(error, UnsavableValueError) else now[key]
                        )
        if found:
            self._note_guards(found, path)
        return found

    def _note_guards(self, changes: dict[Any, ValueNode], path: str) -> None:
        """Add to each lost value the flags that may say that it is set up: those that became True
        when it appeared.
        """
        flags = _find_flags(changes)
        new_flags = flags - self._flags.get(path, set())
        earlier = self._guards.get(path, {})
        self._flags[path] = flags
        self._guards[path] = {
            key: earlier.get(key, new_flags) for key, node in changes.items() if "lost" in node
        }
        for key, guards in self._guards[path].items():
            changes[key]["guards"] = [flag for flag in changes if flag in guards]

    def _warn_about_withheld_flags(self) -> None:
        """A flag that the script has set again by now was rightly withheld."""
        while self._withheld:
            parent, path, flag, lost = self._withheld.pop()
            if parent.fields().get(flag) is not True:
                self._warn(
                    EventReason.STATE_NOT_SAVED,
                    f"{path}.{flag}",
                    FLAG_WITHHELD.format(path=f"{path}.{flag}", lost=lost),
                )

    def _change(
        self,
        watch: ValueWatch | None,
        value: Any,
        path: str,
        saver: ValueSaver,
        unsaved: dict[str, Any],
    ) -> ValueNode | None:
        if (
            watch is not None
            and type(value) in SCALARS
            and not watch.dirty
            and trees_equal(value, watch.value)
        ):
            return None
        if watch is None or value is not watch.value or type(value) in SCALARS:
            if watch is not None and type(watch.value) in SCALARS:
                watch.dirty = True
            return saver.save(value, path)
        if isinstance(watch, FieldsWatch) and watch.by_field:
            saver.seen[id(value)] = path, value
            changes = self._changes(watch, path, saver, unsaved)
            return {"fields": changes} if changes else None
        watch.dirty = watch.dirty or watch.changed()
        return {"in_place": watch.save(saver, path)} if watch.dirty else None

    # -- restoring

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the saved attributes. Warn about those that do not fit."""
        files = state.get(FILES, {"location": current_folders(), "changed": {}})
        move = FolderRelocation(files["location"])
        for path, changed in files["changed"].items():
            if not path.endswith(SUFFIXES):  # it could replace the job's code
                raise StateError(
                    f"restore: the checkpoint names {path!r} as a model file, "
                    "so KeepStep did not write it. Use another one"
                )
            # Within a job, the steps that are about to be repeated may have replaced the file.
            if not copy_named_file(path, move.relocate_path(path), replace=changed) and (
                move or not changed
            ):
                self._warn(EventReason.STATE_NOT_SAVED, path, describe_loss(path))
        loader = ValueLoader(self._known, self._allowlist, move)
        for name, owner in self._owners.items():
            changes = dict(state.get(name, {}))
            own_state = changes.pop(OWN_STATE, None)
            # With Keras, this runs after ``run.restore``.
            with restrict_pickle(SOURCES.is_imported):
                if own_state is not None and name in self._asked:
                    owner.value.load_state_dict(own_state)
                self._restore(owner, changes, name, loader, resets=name not in self._with_state)

    def _restore(
        self,
        parent: FieldsWatch,
        changes: dict[Any, ValueNode],
        path: str,
        loader: ValueLoader,
        resets: bool,
    ) -> None:
        """``resets``: undo what hooks that ran again have done to numbers that training had left
        alone.
        """
        now = parent.fields()
        withheld = _find_guards(changes, now)
        self._withheld += [(parent, path, flag, lost) for flag, lost in withheld.items()]
        self._flags[path] = _find_flags(changes) - withheld.keys()
        for key in parent.watches | changes:
            watch = parent.watches.get(key)
            node = changes.get(key, {})
            inner = f"{path}.{key}"
            if "lost" in node or key in withheld:
                continue
            try:
                if node and not parent.may_restore(key):
                    raise LookupError(f"KeepStep does not set {key}")
                if "deleted" in node:
                    if key in now:
                        delattr(parent.value, key)
                elif node or isinstance(watch, FieldsWatch):
                    value = self._restored(watch, node, inner, loader, resets)
                    if node and (key not in now or now[key] is not value):
                        set_field(parent.value, key, value)
                elif (
                    resets
                    and watch
                    and key in now
                    and now[key] is not watch.value
                    and {type(now[key]), type(watch.value)} <= SCALARS
                ):
                    set_field(parent.value, key, watch.value)
            except LOAD_ERRORS as error:
                self._warn(
                    EventReason.STATE_NOT_SAVED, inner, UNRESTORED.format(path=inner, error=error)
                )

    def _restored(
        self,
        watch: ValueWatch | None,
        node: ValueNode,
        path: str,
        loader: ValueLoader,
        resets: bool,
    ) -> Any:
        if not node or "fields" in node:
            if not isinstance(watch, FieldsWatch):
                raise LookupError("it has another type")
            loader.seen[path] = watch.value
            self._restore(watch, node.get("fields", {}), path, loader, resets)
            return watch.value
        if "in_place" in node:
            if watch is None or type(watch) is ValueWatch:
                raise LookupError("it has another type")
            watch.dirty = True
            watch.load(node["in_place"], loader, path)
            return watch.value
        if watch is not None and type(watch.value) in SCALARS:
            watch.dirty = True
        return loader.load(node, path)


def _find_flags(changes: dict[Any, ValueNode]) -> set[Any]:
    return {key for key, node in changes.items() if node.get("value") is True}


def _find_guards(changes: dict[Any, ValueNode], now: dict[Any, Any]) -> dict[Any, Any]:
    """Return the flags that could claim that a file or a tracker is set up when it is not, each
    with that attribute.
    """
    flags = _find_flags(changes)
    missing = [key for key, node in changes.items() if "lost" in node and now.get(key) is None]
    # Release 0.2 saved no guards.
    return {
        flag: key for key in missing for flag in flags if flag in changes[key].get("guards", flags)
    }


def _holders(name: str, owner: Any) -> Iterator[tuple[str, Any, frozenset[str]]]:
    """Yield the owner or its modules with their names, and with the attributes that a library for
    sharding puts there.
    """
    if is_module(owner):
        # It imports torch.
        from keepstep.frameworks.pytorch.state.flat_params import iter_user_modules

        yield from iter_user_modules(name, owner)
    elif package_of(type(owner)) not in (*TRAINERS, "keepstep"):
        yield name, owner, frozenset()


def _held_values(path: str, parent: FieldsWatch) -> Iterator[tuple[str, Any]]:
    for key, watch in parent.watches.items():
        yield f"{path}.{key}", watch.value
        if isinstance(watch, FieldsWatch):
            yield from _held_values(f"{path}.{key}", watch)


def _skipped_attributes(owner: Any) -> frozenset[str]:
    """Return the attributes that the owner's library manages.

    Only Keras keeps the state of its callbacks in plain attributes.
    """
    if any(package_of(base) in KERAS for base in type(owner).__mro__):
        return _SET_BY_KERAS
    # Lightning's loops set the last one.
    return find_library_attributes(TRAINERS, owner) - {"_hparams"} | {"_last_val_time"}


def _keras_paths(owner: Any) -> frozenset[str]:
    """Return the attributes that may tell one of Keras's callbacks where to write or delete.

    Of its strings, it changes only ``mode``.
    """
    names = find_library_attributes(KERAS, owner) - {"mode"}
    return frozenset(name for name in names if isinstance(vars(owner).get(name), str | os.PathLike))


def _trainer_constants(owner: Any) -> frozenset[str]:
    """Return the strings of the owner's base classes from a trainer's library.

    Lightning builds the paths of its files from some.
    """
    bases = (base for base in type(owner).__mro__ if package_of(base) in TRAINERS)
    return frozenset(
        name for base in bases for name, value in vars(base).items() if isinstance(value, str)
    )


def _constant_files(owner: FieldsWatch) -> Iterator[str]:
    """Yield the names of model files in the attributes and in the code of an owner, as in
    ``torch.save(state, "best.pt")``.
    """
    own = (
        base
        for base in type(owner.value).__mro__
        if package_of(base) not in (*TRAINERS, *KERAS, "torch")
    )
    constants = (
        value
        for base in own
        for each in vars(base).values()
        if inspect.isfunction(each)
        for value in each.__code__.co_consts
    )
    for value in (*owner.fields().values(), *constants):
        if isinstance(value, str | os.PathLike) and str(value).endswith(SUFFIXES):
            yield str(value)


def _has_only_tools(value: Any) -> bool:
    if isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value
        return bool(items) and all(item is None or is_tool(item) for item in items)
    return is_tool(value)


def _size(node: Any) -> int:
    """Return the number of values in the arrays of a tree."""
    if isinstance(node, dict | list):
        return sum(map(_size, node.values() if isinstance(node, dict) else node))
    return math.prod(getattr(node, "shape", (0,)))


def _describe(value: Any) -> str:
    if inspect.isfunction(value) and "<" in value.__qualname__:
        return f"the local function {value.__qualname__}"
    if isinstance(value, FUNCTIONS):
        return f"{value.__module__}.{value.__qualname__}"
    return f"an object of type {type(value).__qualname__}"
