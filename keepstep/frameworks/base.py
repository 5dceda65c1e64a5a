"""The base class of the frameworks' adapters, and the simplest one.

``PlainAdapter`` serves code without a known framework. It saves objects with ``state_dict``, random
generators, and trees of arrays. All that state belongs to its rank, because we cannot know whether
ranks hold equal copies.
"""

# ruff: noqa: B027 (empty methods are defaults)

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from keepstep.protocol.rank_config import RankConfig
from keepstep.state.hyperparameters import PartHyperparameters
from keepstep.state.in_place import fill_in_place, is_tree
from keepstep.state.parts import (
    NodeConverter,
    capture_part,
    get_random_state,
    identity,
    reseed_generators,
    reseed_global_generators,
    restore_part,
    set_random_state,
)
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.tree import StateError

if TYPE_CHECKING:
    from keepstep.common.agreement import KeyValueStore
    from keepstep.protocol.reasons import EventReason
    from keepstep.snapshot.sketch import LeafSelector


class FrameworkAdapter(ABC):
    """What ``keepstep.Run`` needs from a framework.

    A subclass implements the abstract methods. The defaults of the others suit a framework that
    lacks the feature. ``parts`` are the objects that the script named in ``run.restore``.
    """

    device: Any = None  # becomes ``run.device``
    strategy: Any = None  # becomes ``run.strategy``
    # Where ranks agree on snapshots; None: each rank decides alone.
    store: KeyValueStore | None = None
    queue: DeviceQueue | None = None  # set it if the host runs ahead of its device
    can_reapply = False  # it implements ``reapply``
    to_node: NodeConverter = staticmethod(identity)  # for the arrays of a subclass's framework
    from_node: NodeConverter = staticmethod(identity)

    # -- the group of ranks

    @classmethod
    @abstractmethod
    def join(cls, config: RankConfig) -> FrameworkAdapter:
        """Join the group of ranks, and return the adapter. ``keepstep.start`` calls it.

        With more than one rank, MASTER_ADDR and MASTER_PORT say where rank 0 meets the others.
        """

    @classmethod
    def serve(cls, config: RankConfig) -> object | None:
        """Start a server in other threads, and return it. Return None if the strategy has no roles.

        A serving rank calls it instead of ``join``.
        """
        return None

    def close(self) -> None:
        """Leave the group, after the script has ended well."""

    # -- saving and restoring

    def expand(self, parts: dict[str, Any]) -> dict[str, Any]:
        """Return what to save for the script's parts: also the parts that those hold."""
        return parts

    @abstractmethod
    def begin(self, parts: dict[str, Any]) -> None:
        """Take note of the parts. Raises StateError for one that cannot be saved.

        ``restore`` calls it before it changes them, and ``step`` after the script has replaced one.
        """

    @abstractmethod
    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], RankLocalState]:
        """Return the state that all ranks share, and this rank's own, for a snapshot between steps.

        Live arrays are fine: they are copied before they change. Of the rank's state, fill at
        least ``parts`` and ``random``.
        """

    @abstractmethod
    def apply(
        self, parts: dict[str, Any], shared: dict[str, Any], rank_local: RankLocalState
    ) -> dict[str, Any]:
        """Put the states that ``capture`` returned into the parts, and return the parts.

        Return a new object for a part that cannot change in place. In ``shared`` and
        ``rank_local.parts``, each array is a ``SavedArray``. Read it before you return.
        Raises StateError naming a part that the state does not fit.
        """

    def reseed(self, names: Collection[str], parts: dict[str, Any], rank: int) -> None:
        """Seed the random generators ``names`` from their state after ``apply``, and ``rank``.

        ``names`` is empty unless this rank is new, because the job now has more ranks.
        """
        reseed_global_generators(names, rank)
        reseed_generators(names, parts, rank)

    def random_state(self) -> dict[str, Any]:
        """Return the states of the global generators, as ``capture`` has them."""
        return get_random_state()

    def set_random_state(self, state: dict[str, Any]) -> None:
        set_random_state(state)

    def settings(self, parts: dict[str, Any]) -> PartHyperparameters:
        """Return settings such as the learning rate, as the script made them.

        ``restore`` calls it before ``apply``, so that changed settings can win over saved ones.
        """
        return PartHyperparameters()

    def structure(self, parts: dict[str, Any]) -> dict[str, dict[str, Any]]:
        """Return what each part needs to load its saved state, such as tensor names and shapes.

        KeepStep asks in ``restore`` and when a snapshot has a new layout, and reports any change.
        """
        return {}

    def fixed_size(self) -> str | None:
        """Describe a part that cannot resume with another number of ranks, if there is one."""
        return None

    def reapply(self, parts: dict[str, Any]) -> None:
        """Restore the state again, because the framework's training loop may have changed it."""

    def ranks_may_drift(self, parts: dict[str, Any]) -> bool:
        """Return whether the ranks may be at different steps now. Then a due snapshot waits."""
        return False

    def release_parts(self) -> None:
        """Drop all references to models and optimizers, because a trainer has finished."""

    # -- steps

    def wait_for_step(
        self, parts: dict[str, Any], passed: Collection[str]
    ) -> tuple[EventReason, str] | None:
        """Wait until the parts are computed. Return a warning if they do not seem to train.

        Each ``step`` calls this first. ``passed`` names its arguments.
        """
        return None

    def watch_updates(self, on_update: Callable[[Any], None], on_step: Callable[[], None]) -> None:
        """Report each optimizer's update and each step, if the framework shows its updates."""

    def step_finished(self) -> None:
        """Take note of a finished step, before its snapshot."""

    def changed_since_step(self) -> bool:
        """Return whether the state has changed since the last step. See ``StepListener``."""
        return False

    def is_window_open(self, parts: dict[str, Any]) -> bool:
        """Return whether an accumulation window is open, whose gradients ``capture`` would miss.

        Each ``step`` calls it. All ranks must give the same answer.
        """
        return False

    def lost_changes(self) -> list[str]:
        """Return warnings about this step's changes to weights that ``capture`` cannot save."""
        return []

    # -- copying large states of torch tensors during the next step

    def steady(self, parts: dict[str, Any]) -> list[Any]:
        """Return the tensors that only an optimizer's update should change, if there are any."""
        return []

    def announce(self, gate: CopyGate) -> ExitStack | None:
        """Call the gate before each known change to steady tensors, until the result is closed.

        Return None if that is impossible. Then copies must block.
        """
        return None

    # -- checking that a restart is exact

    def choose_samples(self, name: str, part: Any) -> LeafSelector | None:
        """Return a fast function that lists the values of this part for a sketch.

        With None, KeepStep takes them from the part's ``state_dict`` or its tree. It asks after a
        step, and again when the state has another structure.
        """
        return None

    def count_device_updates(self) -> int:
        """Return the most updates that one optimizer has made on an accelerator in the last step.

        An adapter that does not count them assumes one.
        """
        return 1

    def has_tuned_kernels(self) -> bool:
        """Whether each start chooses its kernels by timing them."""
        return False

    # -- measuring

    def gradient_bytes(self, parts: dict[str, Any]) -> int | None:
        """Return the size of all trainable parameters after a trial's first step, if certain."""
        return None

    def open_all_reduce(self) -> AllReduce | None:
        """Return an all-reduce with which a probe times the network. None without collectives.

        It must use the same devices and the same library as training.
        """
        return None

    def communicates(self) -> bool:
        """Return whether devices may train together, with collectives that we cannot time.

        A rank that is alone asks after its first step.
        """
        return False


class StepListener(Protocol):
    """Follows the steps. Each adapter does, and so does any part that has both methods."""

    def step_finished(self) -> None:
        """Take note of a finished step, before its snapshot."""

    def changed_since_step(self) -> bool:
        """Return whether the state has changed since the last step.

        If so, KeepStep does not save it again when the script ends.
        """


class LateValue(Protocol):
    """A metric on its way from a device. Convert it only after it has arrived."""

    def has_arrived(self) -> bool: ...

    def wait(self) -> None: ...

    def __float__(self) -> float: ...


class DeviceQueue(Protocol):
    """The work that a device has not done yet."""

    def drain(self) -> None:
        """Wait until the device is idle. Called before a snapshot."""

    def read_later(self, value: Any) -> LateValue | None:
        """Start to copy a metric's value without waiting. Return None to have it read at once."""


class CopyGate(Protocol):
    """Protects a copy that runs in the background. Any thread may call it."""

    @property
    def before_change(self) -> Callable[[], None]:
        """Returns once steady tensors may change on the current stream."""

    def before_use(self, start: int, end: int) -> None:
        """Return once the memory between these addresses may be changed on any stream, or freed."""

    def before_capture(self) -> None:
        """Return once no other thread uses the device."""


class PreparedAllReduce(NamedTuple):
    """An all-reduce that is ready to run."""

    run: Callable[[], Any]  # sums the array over all ranks, and waits for the result
    read: Callable[[Any], Any]  # converts that result to NumPy


AllReduce = Callable[[Any], PreparedAllReduce]  # puts a float32 vector on this rank's devices


class PlainAdapter(FrameworkAdapter):
    """The adapter for code without a known framework. ``device`` and ``strategy`` are None."""

    @classmethod
    def join(cls, config: RankConfig) -> PlainAdapter:
        return cls()

    def begin(self, parts: dict[str, Any]) -> None:
        for name, part in parts.items():
            refuse_unsupported_part(name, part)

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], RankLocalState]:
        """Return (state that is equal on all ranks, state of this rank)."""
        return {}, RankLocalState(
            {name: capture_part(part, self.to_node) for name, part in parts.items()},
            get_random_state(),
        )

    def apply(
        self, parts: dict[str, Any], shared: dict[str, Any], rank_local: RankLocalState
    ) -> dict[str, Any]:
        """Restore the state and return the parts. A plain tree is replaced by the saved one."""
        restored = {}
        for name, part in parts.items():
            state = rank_local.parts[name]
            if is_tree(part):
                # Read the saved bytes straight into the arrays that the script has passed. Skip the
                # ``replaced`` paths, where training had put a new array in place of the first one:
                # something may still use that first array, so we must not overwrite it.
                state = fill_in_place(state, part, rank_local.replaced.get(name, ()))
            restored[name] = restore_part(part, state, self.from_node)
        set_random_state(rank_local.random)
        return restored


def refuse_unsupported_part(name: str, part: Any) -> None:
    """Raise StateError for a DataLoader that cannot save its position, and for Keras objects that
    we cannot save.
    """
    if any(kind.__module__.startswith("keras.") for kind in type(part).__mro__):
        refuse_keras_backend(f"restore: {name}")
    torch_data = sys.modules.get("torch.utils.data")
    if (
        torch_data is not None
        and isinstance(part, torch_data.DataLoader)
        and not hasattr(part, "state_dict")
    ):
        raise StateError(
            f"restore: {name} is a torch DataLoader, whose position cannot be saved. "
            "Use data = keepstep.data.Batches(len(dataset), "
            "batch_size) and iterate over data.loader(dataset, num_workers=...), "
            "or use torchdata's StatefulDataLoader"
        )


def refuse_keras_backend(subject: str) -> None:
    """Raise StateError unless Keras 3 runs on TensorFlow."""
    backend = sys.modules["keras"].backend.backend()
    if backend != "tensorflow":
        raise StateError(
            f"{subject}: KeepStep cannot resume Keras on the {backend} backend, "
            "because a restart would lose the optimizer's state. "
            "Set `framework: tensorflow` and `env: {KERAS_BACKEND: tensorflow}` in the job spec"
        )
