"""Limits pickle to plain data while the parts load an imported checkpoint.

KeepStep pickles nothing. But a part's own ``load_state_dict`` may unpickle bytes of its state, as the loader of torchtitan does.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

from keepstep.frameworks.internals import require
from keepstep.frameworks.model_files import SOURCES
from keepstep.snapshot.tree import StateError

# Tensors are left out, because their pickles call torch.load, which can run TorchScript.
_BUILTINS = frozenset({"set", "frozenset", "list", "dict", "int", "float", "complex", "range", "slice"})
_PLAIN_DATA = {"builtins": _BUILTINS, "__builtin__": _BUILTINS, "collections": {"OrderedDict", "defaultdict", "deque"}}
_REFUSED = (
    "restore: a part unpickles {name} from the checkpoint of start_from.path, which could run any code. "
    "Use start_from.job, or read a checkpoint that you trust with keepstep.load"
)
_TORCHDATA = ("torchdata.stateful_dataloader.stateful_dataloader", "torchdata.stateful_dataloader.worker")
_is_restricted = ContextVar("is_restricted", default=False)


@contextlib.contextmanager
def restrict_pickle(restricted: bool) -> Iterator[None]:
    """Set or lift the limit for this thread. Under it, pickle raises StateError for any other class or function."""
    if restricted:
        _install_hook()
        for module in sys.modules.keys() & _TORCHDATA:
            _guard_torchdata(module)
    before = _is_restricted.set(restricted)
    try:
        yield
    finally:
        _is_restricted.reset(before)


@cache
def _install_hook() -> None:
    from multiprocessing.reduction import ForkingPickler

    sys.addaudithook(_check_event)  # Python cannot remove it again
    # A part may start loader workers. Their samples and messages do not come from the checkpoint.
    os.register_at_fork(after_in_child=partial(_is_restricted.set, False))
    pickler: Any = ForkingPickler
    pickler.loads = staticmethod(restrict_pickle(False)(pickler.loads))


@cache
def _guard_torchdata(name: str) -> None:
    """A StatefulDataLoader passes the state to its dataset and sampler only when it starts, and maybe in a worker."""
    module: Any = sys.modules[name]
    require("torchdata", module=module)
    load = module.try_to_deserialize

    def load_guarded(*arguments: Any) -> Any:
        with restrict_pickle(SOURCES.is_imported):
            return load(*arguments)

    module.try_to_deserialize = load_guarded


def _check_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "pickle.find_class" and _is_restricted.get() and arguments[1] not in _PLAIN_DATA.get(arguments[0], ()):
        raise StateError(_REFUSED.format(name=".".join(arguments)))
