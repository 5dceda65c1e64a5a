"""Saves the plain attributes of callbacks, trainers and models: those that changed since training
began.

All other attributes keep the values from the script, so you can change ``patience``, for example,
before a restart. Whatever training changed in place is restored in place, because the script may
hold references to it.

An *owner* is an object whose attributes we save. A *watch* remembers the ``value`` that an
attribute had when training began, and notices changes in place. It is ``dirty`` once the attribute
must be in every snapshot. A ``FieldsWatch`` has a watch for each attribute of an object. A *node*
is the saved form of one changed attribute: a dict with a new value, or with one of the keys
"fields", "in_place", "deleted" and "lost".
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
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.elastic import trees_equal
from keepstep.state.model_files import (
    SUFFIXES,
    FolderRelocation,
    copy_named_file,
    current_folders,
    describe_loss,
)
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
STATE_DICT_KEY = "state_dict()"  # stands beside the attributes of an owner
FILES_KEY = "files()"  # stands beside the owners
_KERAS_SAVERS = ("keras.callbacks.ModelCheckpoint", "tf_keras.callbacks.ModelCheckpoint")
# A larger attribute is left to its owner's state_dict, so that snapshots do not have it twice.
MAX_DUPLICATED_VALUES = 65536
_SET_BY_KERAS = frozenset({"params", "model", "_model", "progbar"})


def name_by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Name objects by their class, with a number from the second of a class on."""
    named = {}
    counts = Counter[str]()
    for item in objects:
        name = type(item).__qualname__
        counts[name] += 1
        named[name if counts[name] == 1 else f"{name}#{counts[name]}"] = item
    return named


class _ShardedWatcher(WatchFactory):
    """Creates watches, also for the shards of models that FSDP or DeepSpeed has wrapped."""

    def watch_sharded(self, model: Any, depth: int) -> ValueWatch:
        # Import it late, because it imports torch.
        from keepstep.integrations.trainers.sharded_attributes import watch_sharded

        return watch_sharded(model, self, depth)


class AttributeTracker:
    """A part that saves and restores the attributes of ``owners``.

    Create it after the hooks for the start of training have run.

    ``parts`` are objects that are saved elsewhere. For a torch module among the owners, that must
    include its weights. An owner's own ``state_dict`` is saved too, unless it is a part or belongs
    to Lightning. ``warn`` is ``RankReporter.warn``.

    A *lost* attribute is one that cannot be saved, such as an open file. A flag that became True
    together with it may mean "this is set up". So a restore *withholds* that flag.
    """

    def __init__(
        self,
        owners: Mapping[str, Any],
        parts: Mapping[str, Any],
        warn: Callable[[EventReason, str, str], None],
    ) -> None:
        self._warn = warn
        self._known_objects = KnownObjects({**parts, **owners})
        # The allowlist limits what a restore may build. The packages that define the owners count
        # as the script's own code, except for the frameworks and KeepStep.
        owner_packages = {package_of(type(owner)) for owner in owners.values()}
        self._allowlist = RestoreAllowlist(
            owner_packages - TRAINERS - KERAS - {"torch", "keepstep"}
        )
        # By an object's path: its attributes that training had set to True at the last snapshot.
        self._true_flags: dict[str, set[Any]] = {}
        # By that path and a lost attribute: the flags that were set together with it.
        self._setup_flags: dict[str, dict[Any, set[Any]]] = {}
        # From the last restore, each as (object, its path, flag, lost attribute).
        self._withheld_flags: list[tuple[FieldsWatch, str, Any, Any]] = []
        self._watches = self._watch_owners(owners)
        self._name_dict_keys()
        # The model files that the owners name from the start.
        self._constant_paths = {
            path
            for name in owners.keys() & self._watches.keys()
            for path in _constant_files(self._watches[name])
        }
        # Training overwrites these, so a copy may replace one that has come with the job's code.
        self._output_paths = {
            os.path.abspath(owner.filepath)
            for owner in owners.values()
            if isinstance_by_name(owner, *_KERAS_SAVERS)
        }

        stateful = {name: owner for name, owner in owners.items() if has_state_dict(owner)}
        # The names of the owners whose ``state_dict`` does not come from a trainer's library.
        self._owners_with_state_dict = {
            name
            for name, owner in stateful.items()
            if package_of(type(owner).state_dict) not in TRAINERS
        }
        part_ids = set(map(id, parts.values()))
        saved_elsewhere = {
            name
            for name, owner in stateful.items()
            if id(owner) in part_ids or hasattr(owner, "state_key")  # as Lightning's callbacks do
        }
        # Those of them whose ``state_dict`` this tracker saves.
        self._owners_saved_here = self._owners_with_state_dict - saved_elsewhere

    def _watch_owners(self, owners: Mapping[str, Any]) -> dict[str, FieldsWatch]:
        """Return a watch for each owner by name. A model has one for each of its modules."""
        watcher = _ShardedWatcher(self._known_objects, self._allowlist)
        watches = {}
        for owner_name, owner in owners.items():
            for name, holder, managed in _list_holders(owner_name, owner):
                skipped = _skipped_attributes(holder) | managed
                # An owner is at nesting depth 0. A module's weights are saved elsewhere.
                watch = FieldsWatch(holder, watcher, 0, weights=False, skipped=skipped)
                # A restore must not change the strings from which Keras or Lightning builds the
                # paths that it writes or deletes.
                watch.locked = _keras_paths(holder) | _trainer_constants(holder)
                watches[name] = watch
        return watches

    def _name_dict_keys(self) -> None:
        """Name the objects that dicts may use as keys, so that a restart finds them again.

        A key that is hashed by identity cannot be replaced by a restored copy, so it is saved by
        name. An object's first name wins. Attribute paths come before positions in a dict, because
        a restarted script may skip the work that filled the dict.
        """
        attributes = [
            attribute
            for name, watch in self._watches.items()
            for attribute in _held_values(name, watch)
        ]
        for path, value in attributes:
            self._known_objects.add_key(path, value)
        for path, value in attributes:
            if isinstance(value, dict):
                for index, key in enumerate(islice(value, WATCHED_ITEMS)):
                    self._known_objects.add_key(f"{path}#{index}", key)

    def keep_changes(self, earlier: AttributeTracker, changes: Mapping[str, Any]) -> None:
        """Also save ``changes``, a result of ``earlier.state_dict()``.

        Use it for work before training that a restart leaves out.
        """
        for name in changes.keys() & self._watches.keys():
            self._watches[name].rewind(earlier._watches[name], changes[name])

    # -- saving

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes that changed since training began, by owner.

        Warn about those that cannot be saved.
        """
        self._warn_about_withheld_flags()
        saver = ValueSaver(self._known_objects, self._allowlist)
        state = {}
        for name, watch in self._watches.items():
            # An owner's own ``state_dict`` may change without any attribute that we watch.
            if name not in self._owners_saved_here and watch.is_untouched():
                continue
            changes = self._save_owner(name, watch, saver)
            if changes:
                state[name] = changes
        # List the model files that attributes name, such as "best.pt", so that a retry can copy
        # them to its own folder. The value says whether training has put the name there, or the
        # owner had it from the start.
        changed_by_path = {
            os.path.abspath(path): path in saver.files
            for path in sorted(saver.files | self._constant_paths)
            if os.path.exists(path)
        }
        if changed_by_path:
            state[FILES_KEY] = {"location": current_folders(), "changed": changed_by_path}
        return state

    def _save_owner(self, name: str, watch: FieldsWatch, saver: ValueSaver) -> dict[Any, Any]:
        """Return the changed attributes of one owner, and its ``state_dict`` if we save that."""
        unsaved: dict[str, Any] = {}
        changes = self._save_fields(watch, name, saver, unsaved)
        if name in self._owners_with_state_dict:
            # Assume that the owner's own ``state_dict`` covers its large attributes, and those that
            # we cannot save. So do not save the large ones twice, and do not warn about the others.
            changes = {
                key: node
                for key, node in changes.items()
                if _count_array_values(node) <= MAX_DUPLICATED_VALUES
            }
            unsaved = {}
        if name in self._owners_saved_here:
            changes[STATE_DICT_KEY] = watch.value.state_dict()
        for path, value in unsaved.items():
            attribute = path.removeprefix(f"{name}.").partition(".")[0]
            # Keras creates its own attributes again.
            if attribute not in find_library_attributes(KERAS, watch.value):
                text = UNSAVED.format(path=path, what=_describe(value))
                self._warn(EventReason.STATE_NOT_SAVED, path, text)
        return changes

    def _save_fields(
        self, parent: FieldsWatch, path: str, saver: ValueSaver, unsaved: dict[str, Any]
    ) -> dict[Any, ValueNode]:
        """Return a node for each changed attribute of the watched object at ``path``.

        One that cannot be saved is marked as lost, and added to ``unsaved`` by its path.
        """
        fields = parent.fields()
        changes = {}
        # Go through the attributes from the start of training, and those that exist now.
        for key in parent.watches | fields:
            if key not in fields:
                changes[key] = {"deleted": True}
                continue
            watch = parent.watches.get(key)
            value = fields[key]
            # A plain ``ValueWatch`` is for values that cannot change in place.
            if type(watch) is ValueWatch and value is watch.value and not watch.dirty:
                continue
            field_path = f"{path}.{key}"
            # ``saver.seen`` has the objects saved so far, to which later nodes may refer.
            seen_before = len(saver.seen)
            try:
                node = self._save_value(watch, value, field_path, saver, unsaved)
                if node:
                    if not parent.may_restore(key):
                        raise DisallowedValueError(value)
                    changes[key] = node
            except Exception as error:
                # The script's objects can be anything, and must not end training.
                # This value is not saved, so no later node may refer to an object inside it.
                while len(saver.seen) > seen_before:
                    saver.seen.popitem()
                changes[key] = {"lost": True}
                if isinstance(error, DisallowedValueError):
                    text = NOT_ALLOWED.format(path=field_path, what=_describe(error.value))
                    self._warn(EventReason.STATE_NOT_SAVED, field_path, text)
                elif not _has_only_tools(value):  # files, loggers and such need no warning
                    culprit = error.value if isinstance(error, UnsavableValueError) else value
                    unsaved[field_path] = culprit
        if changes:
            self._note_setup_flags(changes, path)
        return changes

    def _note_setup_flags(self, changes: dict[Any, ValueNode], path: str) -> None:
        """Add to each lost attribute in ``changes`` the flags that became True when it appeared.

        Such a flag may mean that the lost attribute is set up, as ``is_open`` does for a file. It
        is saved under "guards", so that a restore can withhold it. A lost attribute keeps the flags
        from the first snapshot in which it appeared.
        """
        flags = _find_flags(changes)
        new_flags = flags - self._true_flags.get(path, set())
        self._true_flags[path] = flags
        earlier = self._setup_flags.get(path, {})
        lost_keys = [key for key, node in changes.items() if "lost" in node]
        self._setup_flags[path] = {key: earlier.get(key, new_flags) for key in lost_keys}
        for key, setup_flags in self._setup_flags[path].items():
            changes[key]["guards"] = [flag for flag in changes if flag in setup_flags]

    def _warn_about_withheld_flags(self) -> None:
        """Warn about each flag that the restore withheld, unless the script has set it again."""
        while self._withheld_flags:
            parent, path, flag, lost = self._withheld_flags.pop()
            if parent.fields().get(flag) is not True:
                self._warn(
                    EventReason.STATE_NOT_SAVED,
                    f"{path}.{flag}",
                    FLAG_WITHHELD.format(path=f"{path}.{flag}", lost=lost),
                )

    def _save_value(
        self,
        watch: ValueWatch | None,
        value: Any,
        path: str,
        saver: ValueSaver,
        unsaved: dict[str, Any],
    ) -> ValueNode | None:
        """Return the node for the present ``value`` of one attribute, or None if it is unchanged.

        ``watch`` has the value from the start of training, and is None for a new attribute.
        """
        if watch is None:
            return saver.save(value, path)
        is_scalar = type(value) in SCALARS
        if is_scalar and not watch.dirty and trees_equal(value, watch.value):
            return None
        if is_scalar or value is not watch.value:  # the attribute was assigned
            if type(watch.value) in SCALARS:
                watch.dirty = True  # save it from now on, even if it changes back
            return saver.save(value, path)

        # It is still the same object, so look for changes in place.
        if isinstance(watch, FieldsWatch) and watch.by_field:
            # Another attribute with this object is then saved as a reference to ``path``.
            saver.seen[id(value)] = path, value
            changes = self._save_fields(watch, path, saver, unsaved)
            return {"fields": changes} if changes else None
        watch.dirty = watch.dirty or watch.changed()
        return {"in_place": watch.save(saver, path)} if watch.dirty else None

    # -- restoring

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the saved attributes. Warn about those that do not fit."""
        files = state.get(FILES_KEY, {"location": current_folders(), "changed": {}})
        relocation = FolderRelocation(files["location"])
        self._copy_model_files(files["changed"], relocation)
        loader = ValueLoader(self._known_objects, self._allowlist, relocation)
        for name, watch in self._watches.items():
            changes = dict(state.get(name, {}))
            own_state = changes.pop(STATE_DICT_KEY, None)
            if own_state is not None and name in self._owners_saved_here:
                watch.value.load_state_dict(own_state)
            # Do not reset scalars that the owner's own ``load_state_dict`` may have set.
            resets_scalars = name not in self._owners_with_state_dict
            self._restore_fields(watch, changes, name, loader, resets_scalars)

    def _copy_model_files(
        self, changed_by_path: dict[str, bool], relocation: FolderRelocation
    ) -> None:
        """Bring the files that the saved attributes name to this job's folders, or warn.

        ``changed_by_path`` says for each file whether training has put its name into an attribute.
        ``relocation`` is true if the job's folders have changed since the snapshot, as in a retry.
        """
        for path, changed in changed_by_path.items():
            # Copy only model files, or a forged checkpoint could overwrite the job's code.
            if not path.endswith(SUFFIXES):
                raise StateError(
                    f"restore: the checkpoint names {path!r} as a model file, "
                    "so KeepStep did not write it. Use another one"
                )
            target = relocation.relocate_path(path)
            is_there = copy_named_file(path, target, changed or target in self._output_paths)
            # After a plain restart, a missing file needs no warning if training chose its name.
            # A step after the snapshot may have replaced it with a newer file, and the job repeats
            # that step.
            may_be_replaced = changed and not relocation
            if not is_there and not may_be_replaced:
                self._warn(EventReason.STATE_NOT_SAVED, path, describe_loss(path))

    def _restore_fields(
        self,
        parent: FieldsWatch,
        changes: dict[Any, ValueNode],
        path: str,
        loader: ValueLoader,
        resets_scalars: bool,
    ) -> None:
        """Apply the saved ``changes`` to the attributes of the watched object at ``path``.

        Hooks that run again after a restart may change scalars that training had left alone.
        ``resets_scalars`` sets those back.
        """
        fields = parent.fields()
        # Do not restore a flag that would claim that a lost attribute is set up. The next snapshot
        # warns about it, unless the script has set it again by then.
        withheld = _find_flags_to_withhold(changes, fields)
        self._withheld_flags += [(parent, path, flag, lost) for flag, lost in withheld.items()]
        # Note the flags that we restore, so that the next snapshot does not take them for newly
        # set.
        self._true_flags[path] = _find_flags(changes) - withheld.keys()
        for key in parent.watches | changes:
            watch = parent.watches.get(key)
            node = changes.get(key, {})  # empty if training had not changed it
            field_path = f"{path}.{key}"
            if "lost" in node or key in withheld:
                continue
            try:
                if node and not parent.may_restore(key):
                    raise LookupError(f"KeepStep does not set {key}")
                if "deleted" in node:
                    if key in fields:
                        delattr(parent.value, key)
                elif node:
                    value = self._restore_value(watch, node, field_path, loader, resets_scalars)
                    if key not in fields or fields[key] is not value:
                        set_field(parent.value, key, value)
                elif isinstance(watch, FieldsWatch):  # it may have scalars to reset
                    self._restore_value(watch, node, field_path, loader, resets_scalars)
                elif resets_scalars and watch and key in fields:  # back to its initial value
                    are_scalars = type(fields[key]) in SCALARS and type(watch.value) in SCALARS
                    if are_scalars and fields[key] is not watch.value:
                        set_field(parent.value, key, watch.value)
            except LOAD_ERRORS as error:
                text = UNRESTORED.format(path=field_path, error=error)
                self._warn(EventReason.STATE_NOT_SAVED, field_path, text)

    def _restore_value(
        self,
        watch: ValueWatch | None,
        node: ValueNode,
        path: str,
        loader: ValueLoader,
        resets_scalars: bool,
    ) -> Any:
        """Return the value for one attribute: the watched object, changed in place, or a new one.

        ``node`` comes from ``_save_value``. Raises LookupError if it does not fit the attribute.
        """
        # An object that is restored attribute by attribute. An empty node only resets scalars.
        if not node or "fields" in node:
            if not isinstance(watch, FieldsWatch):
                raise LookupError("it has another type")
            loader.seen[path] = watch.value
            self._restore_fields(watch, node.get("fields", {}), path, loader, resets_scalars)
            return watch.value
        # An object whose contents are restored as a whole, such as a list or a tensor.
        if "in_place" in node:
            if watch is None or type(watch) is ValueWatch:
                raise LookupError("it has another type")
            watch.dirty = True
            watch.load(node["in_place"], loader, path)
            return watch.value
        # Otherwise, training has assigned a new value.
        if watch is not None and type(watch.value) in SCALARS:
            watch.dirty = True  # save it from now on, even if it changes back
        return loader.load(node, path)


def _find_flags(changes: dict[Any, ValueNode]) -> set[Any]:
    """Return the attributes that training has set to True."""
    return {key for key, node in changes.items() if node.get("value") is True}


def _find_flags_to_withhold(
    changes: dict[Any, ValueNode], fields: dict[Any, Any]
) -> dict[Any, Any]:
    """Return {flag: lost attribute} for the flags that a restore must not set to True.

    A lost attribute could not be saved, such as an open file. If the object's present ``fields``
    lack it, a restored flag like ``is_open`` would wrongly claim that it is set up. The lost
    attribute's node lists under "guards" the flags that became True together with it.
    """
    flags = _find_flags(changes)
    withheld: dict[Any, Any] = {}
    for key, node in changes.items():
        if "lost" in node and fields.get(key) is None:
            withheld |= {flag: key for flag in flags if flag in node["guards"]}
    return withheld


def _list_holders(name: str, owner: Any) -> Iterator[tuple[str, Any, frozenset[str]]]:
    """Yield (name, object, managed attributes) for the owner, or for each module of a model.

    Managed attributes are those that FSDP or DeepSpeed keeps in a module. They are not the script's
    state, and neither is an object of a trainer's library or of KeepStep, which yields nothing.
    """
    if is_module(owner):
        # Import it late, because it imports torch.
        from keepstep.frameworks.pytorch.state.flat_params import iter_user_modules

        yield from iter_user_modules(name, owner)
    elif package_of(type(owner)) not in (*TRAINERS, "keepstep"):
        yield name, owner, frozenset()


def _held_values(path: str, parent: FieldsWatch) -> Iterator[tuple[str, Any]]:
    """Yield (path, initial value) for each watched attribute, at any depth."""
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
    # Lightning's loops set ``_last_val_time`` from outside.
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
    """Yield the names of model files in the attributes of an owner."""
    for value in owner.fields().values():
        if isinstance(value, str | os.PathLike) and str(value).endswith(SUFFIXES):
            yield str(value)


def _has_only_tools(value: Any) -> bool:
    """Whether the value is a tool, or a container of tools. Losing those needs no warning."""
    if isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value
        return bool(items) and all(item is None or is_tool(item) for item in items)
    return is_tool(value)


def _count_array_values(node: Any) -> int:
    """Return the number of values in the arrays of a tree."""
    if isinstance(node, dict | list):
        return sum(map(_count_array_values, node.values() if isinstance(node, dict) else node))
    return math.prod(getattr(node, "shape", (0,)))


def _describe(value: Any) -> str:
    """Return how a warning refers to a value."""
    if inspect.isfunction(value) and "<" in value.__qualname__:
        return f"the local function {value.__qualname__}"
    if isinstance(value, FUNCTIONS):
        return f"{value.__module__}.{value.__qualname__}"
    return f"an object of type {type(value).__qualname__}"
