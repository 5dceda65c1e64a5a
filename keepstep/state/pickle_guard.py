"""Limits pickle to plain data while the parts load an imported checkpoint.

KeepStep pickles nothing. But a part's own ``load_state_dict`` may unpickle bytes of its state, as
the loader of torchtitan does.

A checkpoint is *imported* if it comes from a path or from another project, so that anyone may have
written it.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from keepstep.compat import call_after_fork
from keepstep.patches.pytorch import LOADER_GUARD, TORCHSCRIPT_GUARD, WORKER_PICKLES
from keepstep.state.model_files import SOURCES
from keepstep.state.tree import StateError

if TYPE_CHECKING:
    from types import ModuleType

# Tensors are left out, because their pickles call torch.load, which can run TorchScript.
_BUILTINS = frozenset(
    {"set", "frozenset", "list", "dict", "int", "float", "complex", "range", "slice"}
)
_PLAIN_DATA = {
    "builtins": _BUILTINS,
    "__builtin__": _BUILTINS,
    "collections": {"OrderedDict", "defaultdict", "deque"},
}
_REFUSED = (
    "restore: a part unpickles {name} from the checkpoint of start_from, "
    "which could run any code. Use start_from.job with a job of the same project, "
    "or read a checkpoint that you trust with keepstep.load"
)
_STATEFUL_LOADER = "torchdata.stateful_dataloader.stateful_dataloader"
_STATEFUL_WORKER = "torchdata.stateful_dataloader.worker"
_NODE_LOADER = "torchdata.nodes.loader"
_IMPORT_MARK = "keepstep_is_imported"  # attribute of a loader
# A StatefulDataLoader with imported state is starting.
_starts_imported = ContextVar("starts_imported", default=False)
_is_restricted = ContextVar("is_restricted", default=False)


@contextlib.contextmanager
def restrict_pickle(restricted: bool) -> Iterator[None]:
    """Limit pickle to plain data in this thread, or lift that limit.

    Under it, pickle raises StateError for any other class or function.
    """
    if restricted:
        _install_hook()
        # These libraries can get around the limit, or load their state only later. Patch those that
        # the script has imported.
        guards = {
            "torch.jit": _guard_torchscript,
            _STATEFUL_LOADER: _guard_stateful_loaders,
            _NODE_LOADER: _guard_node_loaders,
        }
        for module in guards.keys() & sys.modules.keys():
            guards[module]()
    with _set_flag(_is_restricted, restricted):
        yield


@contextlib.contextmanager
def _set_flag(flag: ContextVar[bool], value: bool) -> Iterator[None]:
    token = flag.set(value)
    try:
        yield
    finally:
        flag.reset(token)


@cache
def _install_hook() -> None:
    """Make Python ask us about each class or function that pickle looks up."""
    from multiprocessing.reduction import ForkingPickler

    sys.addaudithook(_check_event)  # Python cannot remove it again
    # A part may start loader workers. Their samples and messages do not come from the checkpoint.
    call_after_fork(partial(_is_restricted.set, False))
    WORKER_PICKLES.check(ForkingPickler=ForkingPickler)
    WORKER_PICKLES.replace(
        ForkingPickler, loads=staticmethod(restrict_pickle(False)(ForkingPickler.loads))
    )


@cache
def _guard_torchscript() -> None:
    """Make ``torch.jit.load`` fail while pickle is restricted.

    ``torch.load`` passes an archive of TorchScript on to it, and it runs that without pickle.
    """

    def load_guarded(load: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        _refuse_if_restricted("TorchScript")
        return load(*arguments, **options)

    jit = sys.modules["torch.jit"]
    TORCHSCRIPT_GUARD.check(jit=jit)
    TORCHSCRIPT_GUARD.wrap(jit, load=load_guarded)


@cache
def _guard_stateful_loaders() -> None:
    """Restrict pickle while a StatefulDataLoader starts with imported state.

    Its ``load_state_dict`` only stores the state. The dataset and the sampler get it when the next
    iterator starts, after the restore has ended, and maybe in a worker. So we mark the loader when
    it loads, and set a flag while it starts. ``try_to_deserialize`` then restricts pickle.
    """
    _guard_deserializing(sys.modules[_STATEFUL_LOADER])
    _guard_deserializing(sys.modules[_STATEFUL_WORKER])
    loader_class = sys.modules[_STATEFUL_LOADER].StatefulDataLoader
    LOADER_GUARD.check(StatefulDataLoader=loader_class)
    _mark_imports(loader_class)

    def start_guarded(start: Any, loader: Any) -> Any:
        if not _is_imported(loader, loader.next_iter_state):
            return start(loader)
        # A spawned worker inherits neither the flag nor our patches, so it must set them up itself.
        initialize = partial(_initialize_worker, loader.worker_init_fn)
        with (
            _set_flag(_starts_imported, True),
            LOADER_GUARD.replace(loader, worker_init_fn=initialize),
        ):
            return start(loader)

    LOADER_GUARD.wrap(loader_class, _get_iterator=start_guarded)


def _guard_deserializing(module: ModuleType) -> None:
    """Restrict pickle in the module's ``try_to_deserialize``, if its state is imported."""
    LOADER_GUARD.check(module=module)

    def load_guarded(load: Any, *arguments: Any) -> Any:
        with restrict_pickle(_starts_imported.get() or _is_restricted.get()):
            return load(*arguments)

    LOADER_GUARD.wrap(module, try_to_deserialize=load_guarded)


def _initialize_worker(initialize: Callable[[int], None] | None, worker: int) -> None:
    """Guard a loader's worker, then call the script's ``worker_init_fn``, if there is one.

    A worker from ``spawn`` or ``forkserver`` inherits no guard.
    """
    _guard_stateful_loaders()
    _starts_imported.set(True)
    if initialize:
        initialize(worker)


@cache
def _guard_node_loaders() -> None:
    """Restrict pickle while a Loader of ``torchdata.nodes`` starts with imported state."""
    module = sys.modules[_NODE_LOADER]
    LOADER_GUARD.check(nodes=module)
    _mark_imports(module.Loader)

    def reset_guarded(reset: Any, iterator: Any, initial_state: Any = None) -> None:
        with restrict_pickle(_is_imported(iterator.loader, initial_state)):
            reset(iterator, initial_state)

    LOADER_GUARD.wrap(module.LoaderIterator, reset=reset_guarded)


def _mark_imports(loader_class: Any) -> None:
    """Make the loaders of this class remember whether their state is imported.

    A loader unpickles its state only when it starts to iterate. That may be in a later stage of the
    script, long after the restore.
    """

    def load_and_mark(load: Any, loader: Any, state_dict: Any) -> None:
        if state_dict:  # an empty one leaves the earlier state in place
            setattr(loader, _IMPORT_MARK, SOURCES.is_imported or _is_restricted.get())
        load(loader, state_dict)

    LOADER_GUARD.wrap(loader_class, load_state_dict=load_and_mark)


def _is_imported(loader: Any, state: Any) -> bool:
    """Whether the loader starts with a ``state`` that may be imported.

    It has no mark if the script has bound its ``load_state_dict`` before we replaced that. Then we
    assume the worst.
    """
    return state is not None and getattr(loader, _IMPORT_MARK, True)


def _check_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Our audit hook. Under the restriction, refuse any class but those of plain data."""
    if event != "pickle.find_class":
        return
    module, name = arguments[:2]
    if name not in _PLAIN_DATA.get(module, ()):
        _refuse_if_restricted(".".join(arguments))


def _refuse_if_restricted(name: str) -> None:
    if _is_restricted.get():
        raise StateError(_REFUSED.format(name=name))
