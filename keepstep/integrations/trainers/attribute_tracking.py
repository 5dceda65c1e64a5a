"""Saves the attributes that training changes in its *owners*: callbacks, trainers and models.

All others keep the values from the script, so you can change ``patience`` before a restart. A
restore sets plain values, and fills the objects that the script has created. It never builds one.
"""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from keepstep.integrations.trainers.attribute_watches import (
    KERAS,
    TRAINERS,
    OwnerWatch,
    Watch,
    WatchScope,
    has_state_dict,
    is_callback,
    is_file_writer,
    is_module,
    list_managed,
    package_of,
    read_fields,
)
from keepstep.protocol.reasons import EventReason
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.model_files import (
    SUFFIXES,
    FolderRelocation,
    copy_named_file,
    current_folders,
    describe_loss,
)
from keepstep.state.plain_values import NotPlainError
from keepstep.state.tree import StateError

UNSAVED = (
    "The attribute {path} cannot be saved ({error}), so a restart loses it. "
    "Create it before training begins and change it in place, "
    "or keep only numbers, strings and arrays there"
)
UNRESTORED = (
    "The saved value of {path} does not fit your script ({error}), so it starts over. "
    "Create this attribute before training begins"
)
STATE_DICT_KEY = "state_dict()"  # stands beside the attributes of an owner
FILES_KEY = "files()"  # stands beside the owners
# A larger attribute is left to its owner's state_dict, so that snapshots do not have it twice.
MAX_DUPLICATED_VALUES = 65536
_KERAS_SAVERS = ("keras.callbacks.ModelCheckpoint", "tf_keras.callbacks.ModelCheckpoint")
_PROGRESS_BARS = (
    "lightning.pytorch.callbacks.ProgressBar",
    "pytorch_lightning.callbacks.ProgressBar",
)


def name_by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Name objects by their class, with a number from the second of a class on."""
    named = {}
    counts = Counter[str]()
    for item in objects:
        name = type(item).__qualname__
        counts[name] += 1
        named[name if counts[name] == 1 else f"{name}#{counts[name]}"] = item
    return named


class AttributeTracker:
    """A part that saves and restores the attributes of ``owners``.

    Create it after the hooks for the start of training have run. ``parts`` are the objects that are
    saved elsewhere, as the weights of an owner must be. ``warn`` is ``Run.warn``.
    """

    def __init__(
        self,
        owners: Mapping[str, Any],
        parts: Mapping[str, Any],
        warn: Callable[[EventReason, str, str], None],
    ) -> None:
        self._warn = warn
        self._part_ids = set(map(id, parts.values()))
        packages = {package_of(type(owner)) for owner in owners.values()}
        self.sharded_models: list[Any] = []  # those that are not among the parts
        scope = WatchScope(
            {**parts, **owners},
            packages - TRAINERS - KERAS - {"torch"},
            partial(_watch_sharded, self.sharded_models),
        )
        self._watches = {
            name: OwnerWatch(holder, scope, managed | list_managed(holder))
            for owner_name, owner in owners.items()
            for name, holder, managed in _list_holders(owner_name, owner)
        }
        self._constant_files = {
            str(value)
            for name in owners.keys() & self._watches.keys()
            for value in read_fields(owners[name]).values()
            if isinstance(value, str | os.PathLike) and str(value).endswith(SUFFIXES)
        }
        # Training overwrites these, so a copy may replace one that has come with the job's code.
        self._output_paths = {
            os.path.abspath(owner.filepath)
            for owner in owners.values()
            if isinstance_by_name(owner, *_KERAS_SAVERS)
        }

    def keep_changes(self, earlier: AttributeTracker, changes: Mapping[str, Any]) -> None:
        """Also save ``changes``, a result of ``earlier.state_dict()``.

        Use it for work before training that a restart leaves out.
        """
        for name in changes.keys() & self._watches.keys():
            self._watches[name].rewind(earlier._watches[name], changes[name])

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes that have changed, by owner. Warn about those it cannot save."""
        state = {
            name: changes
            for name, watch in self._watches.items()
            if not watch.is_untouched() and (changes := self._save_owner(name, watch))
        }
        # A retry copies the model files that attributes name, such as "best.pt", to its own folder.
        chosen = {
            leaf for leaf in _iter_values(state) if type(leaf) is str and leaf.endswith(SUFFIXES)
        }
        changed_by_path = {
            os.path.abspath(path): path in chosen
            for path in sorted(chosen | self._constant_files)
            if os.path.exists(path)
        }
        if changed_by_path:
            state[FILES_KEY] = {"location": current_folders(), "changed": changed_by_path}
        return state

    def _save_owner(self, name: str, watch: OwnerWatch) -> dict[Any, Any]:
        owner = watch.value

        def report(path: str, error: Exception) -> None:
            # The owner's own state_dict may cover it, and Keras creates its objects again.
            is_librarys = package_of(type(owner)) in KERAS or is_file_writer(owner)
            is_covered = is_librarys or _has_own_state_dict(owner)
            if not (is_covered and isinstance(error, NotPlainError)):
                self._warn(
                    EventReason.STATE_NOT_SAVED, path, UNSAVED.format(path=path, error=error)
                )

        node = watch.save(name, report)
        changes: dict[Any, Any] = node["fields"] if node else {}
        # A flag such as ``is_set_up`` would keep a restarted callback from connecting again.
        if is_callback(type(owner)) and watch.has_new_connection():
            changes = {key: node for key, node in changes.items() if node.get("value") is not True}
        if _has_own_state_dict(owner):
            changes = {key: node for key, node in changes.items() if not _is_large(node)}
        if self._saves_state_dict_of(owner):
            changes[STATE_DICT_KEY] = owner.state_dict()
        return changes

    def _saves_state_dict_of(self, owner: Any) -> bool:
        # Lightning saves those of its callbacks, which have a ``state_key``.
        return (
            _has_own_state_dict(owner)
            and id(owner) not in self._part_ids
            and not hasattr(owner, "state_key")
        )

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the saved attributes. Warn about those that do not fit."""
        files = state.get(FILES_KEY, {"location": current_folders(), "changed": {}})
        relocation = FolderRelocation(files["location"])
        self._copy_model_files(files["changed"], relocation)
        for name, watch in self._watches.items():
            owner = watch.value
            changes = dict(state.get(name, {}))
            own_state = changes.pop(STATE_DICT_KEY, None)
            if own_state is not None and self._saves_state_dict_of(owner):
                owner.load_state_dict(own_state)
            if not _has_own_state_dict(owner):  # that may have set some
                watch.reset_scalars()
            watch.load({"fields": changes}, name, self._warn_unrestored, relocation.relocate_path)

    def _warn_unrestored(self, path: str, error: Exception) -> None:
        self._warn(EventReason.STATE_NOT_SAVED, path, UNRESTORED.format(path=path, error=error))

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


def _watch_sharded(found: list[Any], model: Any, scope: WatchScope, depth: int) -> Watch:
    # Import it late, because it imports torch.
    from keepstep.integrations.trainers.sharded_attributes import watch_sharded

    watch = watch_sharded(model, scope, depth)
    if type(watch) is not Watch:
        found.append(model)
    return watch


def _list_holders(name: str, owner: Any) -> Iterator[tuple[str, Any, frozenset[str]]]:
    """Yield (name, object, attributes of FSDP or DeepSpeed) for an owner or its modules."""
    if is_module(owner):
        # Import it late, because it imports torch.
        from keepstep.frameworks.pytorch.state.fsdp import iter_user_modules

        yield from iter_user_modules(name, owner)
    elif package_of(type(owner)) not in (*TRAINERS, "keepstep") and not isinstance_by_name(
        owner, *_PROGRESS_BARS
    ):
        yield name, owner, frozenset()


def _has_own_state_dict(owner: Any) -> bool:
    """Whether it has a ``state_dict`` other than the empty one of Lightning's base classes."""
    if not has_state_dict(owner):
        return False
    base, _, _ = type(owner).state_dict.__qualname__.rpartition(".")
    return (
        base not in ("Callback", "LightningDataModule")
        or package_of(type(owner).state_dict) not in TRAINERS
    )


def _iter_values(node: Any) -> Iterator[Any]:
    """Yield the values in a node, except for numbers, of which there may be many."""
    for item in node.values() if isinstance(node, dict) else node:
        if type(item) in (int, float):
            continue
        if isinstance(item, dict | list):
            yield from _iter_values(item)
        else:
            yield item


def _is_large(node: Any) -> bool:
    sizes = (math.prod(leaf.shape) for leaf in _iter_values(node) if hasattr(leaf, "shape"))
    return bool(sum(sizes) > MAX_DUPLICATED_VALUES)
