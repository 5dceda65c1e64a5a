"""The table of frameworks: whatever depends on a framework's name stands in its row. Importing it loads no framework."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib import import_module
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from keepstep.reasons import EventReason

if TYPE_CHECKING:
    from contextlib import AbstractContextManager, ExitStack
    from pathlib import Path

    from keepstep.frameworks.exposed import Event
    from keepstep.frameworks.settings import Settings
    from keepstep.protocol.rank_config import RankConfig
    from keepstep.rank.agreement import Store
    from keepstep.snapshot.own_state import OwnState
    from keepstep.snapshot.steady import Owned
    from keepstep.verification.selection import Selection


@dataclass(frozen=True)
class Strategy:
    """How the ranks of a job work together."""

    name: str | None
    one_process: bool = False  # a single process drives all devices of a single node
    rank_per_gpu: bool = False  # a rank drives one GPU; otherwise the ranks of a node divide its GPUs
    always_distributed: bool = False  # even a single rank gets torchrun's variables
    caveat: str = ""  # shown when a job is submitted or planned
    # If set, each rank gets a port of its own in every generation. Takes "host:port" of all ranks, a rank, and the roles of all ranks if
    # they have any. Returns the rank's variables.
    peer_variables: Callable[[Sequence[str], int, Sequence[str]], dict[str, str]] | None = None
    has_roles: bool = False  # jobs must set ``roles``, and the adapter ``Serves``
    adapter: str | None = None  # instead of the framework's


@dataclass(frozen=True)
class FrameworkSpec:
    """A row. Only ``strategies`` is required."""

    strategies: tuple[Strategy, ...]  # the default first
    title: str = ""  # its name in a sentence
    adapter: str | None = None  # "module:class" of an ``Adapter``
    module: str | None = None  # a script that has imported it uses this framework
    extra: str | None = None  # keepstep[extra] installs it
    preload: tuple[str, ...] = ()  # modules that the launcher imports before it forks ranks
    after_fork: str | None = None  # "module:function" that renews, for each job, what the import in a warm launcher has fixed
    rendezvous_store: bool = False  # torch's store listens before the ranks start
    environment: Mapping[str, str] = field(default_factory=dict)  # defaults for the ranks of every job: plain ones may use it too
    reserved: tuple[str, ...] = ()  # variables that jobs must not set
    # Top-level modules, each with the prefixes of variables that it reads only while it is imported. A script that sets one before its own
    # import gets a new interpreter, unless the variable is in ``read_later``.
    read_at_import: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    read_later: tuple[str, ...] = ()  # or not worth seconds of every start
    # Parts of "function (file:line)" in a stack. A rank whose innermost frame is in ``waits`` can only wait for other ranks. One of
    # ``may_wait`` below the user's code suggests it: enough to blame another rank, but these packages also write checkpoints and read data.
    waits: tuple[str, ...] = ()
    may_wait: tuple[str, ...] = ()
    shared_gpus: str = ""  # shown for a job with more ranks than GPUs
    runtime: str | None = None  # part of the path of a native library that runs collectives without a Python frame
    # Only for a trainer.
    base: str | None = None  # the framework that it runs on. They share a warm launcher
    packages: tuple[str, ...] = ()  # that a runtime needs besides ``module``
    libraries: tuple[str, ...] = ()  # modules that training imports if they are installed, even if the script does not


KERAS_3_FIT = "Keras 3 cannot run `model.fit` on several workers. Use `import tf_keras as keras`, or write your own training loop"
FIT_CAVEAT = "On several workers, `model.fit` needs `import tf_keras as keras`. Ignore this if your script has that line, or its own loop"


def tf_config(peers: Sequence[str], rank: int, roles: Sequence[str] = ()) -> dict[str, str]:
    roles = roles or ["worker"] * len(peers)
    cluster = {name: [peer for peer, role in zip(peers, roles, strict=True) if role == name] for name in dict.fromkeys(roles)}
    return {"TF_CONFIG": json.dumps({"cluster": cluster, "task": {"type": roles[rank], "index": roles[:rank].count(roles[rank])}})}


def jax_variables(peers: Sequence[str], rank: int, roles: Sequence[str]) -> dict[str, str]:
    return {"JAX_COORDINATOR_ADDRESS": peers[0], "JAX_NUM_PROCESSES": str(len(peers)), "JAX_PROCESS_ID": str(rank)}


BASES = {
    "pytorch": FrameworkSpec(
        strategies=(Strategy("ddp", rank_per_gpu=True, always_distributed=True), Strategy("auto", rank_per_gpu=True)),
        title="PyTorch",
        adapter="keepstep.frameworks.pytorch.adapter:Torch",
        module="torch",
        extra="torch",
        preload=(
            "torch",
            "torch.optim",
            "torch._dynamo",
            "torch.distributed",
            "torch.nn.parallel",
            "torch.utils.data",
            "keepstep.frameworks.pytorch.adapter",
            "keepstep.frameworks.pytorch.group",
            "keepstep.frameworks.launch_tools",
            "keepstep.run",
        ),
        after_fork="torch:init_num_threads",
        rendezvous_store=True,
        read_at_import={"torch": ("TORCH", "PYTORCH_", "ATEN_")},
        read_later=("TORCH_HOME", "PYTORCH_NVML_BASED_CUDA_CHECK"),
        waits=(
            "(torch/distributed/distributed_c10d.py",
            "(torch/distributed/_functional_collectives.py",
            "(torch/distributed/utils.py",
            "(torch/nn/parallel/distributed.py",
            "_engine_run_backward (torch/autograd/graph.py",  # the gradients' all-reduce
        ),
        may_wait=("(torch/distributed/", "(torch/cuda/nccl.py"),
        shared_gpus="NCCL refuses that. Lower processes_per_node or raise gpus_per_node, unless your script creates a gloo group itself",
    ),
    "tensorflow": FrameworkSpec(
        strategies=(
            Strategy("mirrored", one_process=True),
            Strategy("multi_worker_mirrored", peer_variables=tf_config, caveat=FIT_CAVEAT),
            Strategy(
                "parameter_server",
                peer_variables=tf_config,
                has_roles=True,
                caveat=FIT_CAVEAT,
                adapter="keepstep.frameworks.tensorflow.parameter_server:ParameterServer",
            ),
        ),
        title="TensorFlow",
        adapter="keepstep.frameworks.tensorflow.adapter:TensorFlow",
        module="tensorflow",
        extra="tensorflow",
        preload=("tensorflow", "keras", "keepstep.frameworks.tensorflow.adapter", "keepstep.run", "keepstep.keras"),
        environment={"TF_CPP_MIN_LOG_LEVEL": "2"},
        reserved=("TF_CONFIG",),
        read_at_import={"tensorflow": ("TF_", "TF2_"), "keras": ("KERAS_",)},
        read_later=("TF_CPP_MIN_LOG_LEVEL", "TF_CPP_MAX_VLOG_LEVEL", "TF_FORCE_GPU_ALLOW_GROWTH", "TF_GPU_ALLOCATOR"),
        may_wait=("(tensorflow/python/eager/execute.py", "(tensorflow/python/eager/context.py"),
    ),
    "jax": FrameworkSpec(
        strategies=(Strategy("data_parallel", peer_variables=jax_variables),),
        title="JAX",
        adapter="keepstep.frameworks.jax.adapter:Jax",
        module="jax",
        extra="jax",
        preload=("jax", "jax.experimental.multihost_utils", "keepstep.frameworks.jax.adapter", "keepstep.data", "numpy.random"),
        reserved=("JAX_COORDINATOR_ADDRESS", "JAX_PROCESS_ID", "JAX_NUM_PROCESSES"),
        read_at_import={"jax": ("JAX_",)},
        may_wait=("(jax/experimental/multihost_utils.py", "(jax/_src/array.py", "block_until_ready (jax/", "(keepstep/frameworks/jax"),
        runtime="/jaxlib/",
    ),
    "plain": FrameworkSpec(strategies=(Strategy(None),), adapter="keepstep.frameworks.plain:Plain"),
}
_TRAINER = replace(BASES["pytorch"], base="pytorch")
FRAMEWORKS = BASES | {
    "transformers": replace(
        _TRAINER,
        title="Transformers",
        extra="transformers",
        packages=("transformers", "accelerate"),
        libraries=("keepstep.transformers", "deepspeed"),
    ),
    "lightning": replace(_TRAINER, title="Lightning", extra="lightning", packages=("lightning",), libraries=("keepstep.lightning",)),
}
WARMABLE = tuple(name for name, row in BASES.items() if row.preload)  # a node can keep a warm launcher for these


def base_of(framework: str) -> str:
    """Return the framework that a trainer runs on, or else the given one."""
    return FRAMEWORKS[framework].base or framework


def strategy_of(framework: str, name: str | None) -> Strategy:
    """Return the framework's strategy with that name, else its default."""
    strategies = FRAMEWORKS[framework].strategies
    return next((strategy for strategy in strategies if strategy.name == name), strategies[0])


def sharing_caveat(framework: str, ranks: int, gpus: int) -> str:
    """Return a warning if the ranks of a node must share GPUs, else an empty string."""
    if not (0 < gpus < ranks and (advice := FRAMEWORKS[framework].shared_gpus)):
        return ""
    return f"resources.processes_per_node = {ranks} is more than gpus_per_node = {gpus}, so ranks share a GPU. {advice}"


def adapter_of(name: str | None, strategy: str | None) -> type[Adapter]:
    """Return the adapter of ``name``, else of the framework that the script has imported. Raises ValueError for another name."""
    known = {framework: row for framework, row in FRAMEWORKS.items() if row.adapter is not None}
    if name in (None, "plain"):
        name = next((framework for framework, row in known.items() if row.module in sys.modules), "plain")
    if name not in known:
        raise ValueError(f"framework: {name!r} is not known; use {one_of(known)}")
    chosen = strategy_of(name, strategy)
    module, _, kind = str(chosen.adapter or known[name].adapter).partition(":")
    adapter: type[Adapter] = getattr(import_module(module), kind)
    return adapter


def framework_of(strategy: str) -> str:
    """Return the framework that has this strategy. Raises ValueError if none does."""
    owners = {each.name: name for name, row in BASES.items() for each in row.strategies if each.name}
    if strategy not in owners:
        raise ValueError(f"strategy: {strategy!r} is not known; use {one_of(owners)}")
    return owners[strategy]


def one_of(names: Collection[str]) -> str:
    """Return "a, b or c"."""
    *others, last = names
    return f"{', '.join(others)} or {last}" if others else last


class Adapter(Protocol):
    """An adapter: what ``keepstep.Run`` needs from a framework. ``parts`` are the objects that the script named in ``run.restore``."""

    device: Any  # becomes ``run.device``
    strategy: Any  # becomes ``run.strategy``
    store: Store | None  # through which the ranks agree on snapshots; None: each rank decides alone

    @classmethod
    def join(cls, environment: RankConfig) -> Adapter:
        """Called by ``keepstep.start``. Join the group of ranks that ``environment`` describes, and return the adapter. With more than one
        rank, MASTER_ADDR and MASTER_PORT say where rank 0 meets the others."""

    def begin(self, parts: dict[str, Any]) -> None:
        """Called by ``restore`` before anything is put into the parts, and by ``step`` after the script has replaced one. Raises StateError
        for a part that cannot be saved."""

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], OwnState]:
        """Called between two steps when a snapshot is due. Return the state that all ranks have in common and the state of this rank.
        Live arrays are fine: they are copied before they change. Of the rank's state, fill at least ``parts`` and ``random``."""

    def apply(self, parts: dict[str, Any], shared: dict[str, Any], own: OwnState) -> dict[str, Any]:
        """Called by ``restore`` with the two states that ``capture`` returned, if there is a saved state. Put it into the parts and return
        them; what cannot be changed in place is returned as a new object. Raises StateError naming a part that the state does not fit.

        In ``shared`` and ``own.parts``, each array is a ``SavedArray``. Read it before you return."""

    def reseed(self, names: Collection[str], parts: dict[str, Any], rank: int) -> None:
        """Called after ``apply``. Give the random generators ``names`` new seeds, derived from their current state and ``rank``. ``names``
        is empty unless this rank is new, because the job now has more ranks."""

    def ranks_may_drift(self, parts: dict[str, Any]) -> bool:
        """Called when a snapshot is due. Return whether the ranks may be at different steps now: then it waits for a later one."""

    def structure(self, parts: dict[str, Any]) -> dict[str, dict[str, Any]]:
        """Called by ``restore``, and when a snapshot has another layout than the one before. Return the items that each part
        needs to load its saved state, such as tensor names and shapes. KeepStep reports a change as an event."""

    def choose_samples(self, name: str, part: Any) -> Selection | None:
        """Called after a step, and again when the state has another structure. Return a fast function that lists the values of this
        part for a sketch. None: take them from its ``state_dict`` or its tree."""

    def close(self) -> None:
        """Called when the script has ended well. Leave the group."""


class StepListener(Protocol):
    """Optional for a part and for an ``Adapter``."""

    def step_finished(self) -> None:
        """Called by each ``step``, before its snapshot."""

    def changed_since_step(self) -> bool:
        """Called when the script ends. Return whether the state has changed since the last step: then it is not saved again."""


@runtime_checkable
class Asynchronous(Protocol):
    """Optional for an ``Adapter`` whose framework returns results before it has computed them."""

    def wait_for_step(self, parts: dict[str, Any], passed: Collection[str]) -> tuple[EventReason, str] | None:
        """Wait until the parts are computed. Return a warning if they do not seem to train as intended.

        Each ``step`` calls this first. ``passed`` names its arguments."""


class LateValue(Protocol):
    """A metric on its way from a device. Convert it only after it has arrived."""

    def has_arrived(self) -> bool: ...

    def wait(self) -> None: ...

    def __float__(self) -> float: ...


class DeviceQueue(Protocol):
    """The work that a device has not done yet."""

    def drain(self) -> None:
        """Called before a snapshot. Wait until the device is idle."""

    def read_later(self, value: Any) -> LateValue | None:
        """Called for each metric. Start to copy its current value without waiting, or return None to have it read at once."""


@runtime_checkable
class Queues(Protocol):
    """Optional for an ``Adapter`` that lets the host run ahead of its device."""

    queue: DeviceQueue | None  # None on the CPU


class Gate(Protocol):
    """Protects a copy that runs in the background. Any thread may call it."""

    @property
    def before_change(self) -> Callable[[], None]:
        """Returns once steady tensors may change on the current stream."""

    def before_use(self, start: int, end: int) -> None:
        """Return once the memory between these addresses may be changed on any stream, or freed."""

    def before_capture(self) -> None:
        """Return once no other thread uses the device."""


@runtime_checkable
class Updates(Protocol):
    """Optional for an ``Adapter`` of torch tensors. With it, large states are copied during the next step."""

    def steady(self, parts: dict[str, Any]) -> Owned | None:
        """Return the tensors that only an optimizer's update should change, if there are any."""

    def announce(self, gate: Gate) -> ExitStack | None:
        """Until the result is closed, call the gate before each update, and before anything else that is known to change such tensors.

        Return None if that is impossible. Then copies must block."""


@runtime_checkable
class Wraps(Protocol):
    """Optional for an ``Adapter`` whose parts may be wrapped by a library such as DeepSpeed."""

    def hides_gradients(self, parts: dict[str, Any]) -> bool:
        """Called by each ``step``. Return whether an accumulation window is open that ``capture`` cannot save, on all ranks alike."""

    def lost_changes(self) -> list[str]:
        """Called by each ``step``. Return warnings about changes to weights that ``capture`` cannot save."""

    def fixed_size(self) -> str | None:
        """Called by ``restore``. Describe a part that cannot resume with another number of ranks, if there is one."""


@runtime_checkable
class HoldsParts(Protocol):
    """Optional for an ``Adapter`` that keeps references to parts."""

    def release_parts(self) -> None:
        """Called after a trainer has finished. Hold no model or optimizer until the next ``begin``."""


@runtime_checkable
class WatchesOptimizers(Protocol):
    """Optional for an ``Adapter``."""

    def stepped_optimizers(self) -> Sequence[Any]:
        """Called by each ``step``. Return the optimizers that trained in it, so that KeepStep checks a new one at once."""

    def count_device_updates(self) -> int:
        """Return the most updates that one optimizer has made in the last step. 0 without an accelerator."""


@runtime_checkable
class ListsSaved(Protocol):
    """Optional for an ``Adapter`` whose ``capture`` returns copies."""

    def saved_variables(self, parts: dict[str, Any]) -> Sequence[Any]:
        """Return the live objects that ``capture`` reads, so that KeepStep need not compare their values."""


@runtime_checkable
class Traces(Protocol):
    """Optional for an ``Adapter``."""

    def trace(self, folder: Path, stop: Callable[[], None]) -> AbstractContextManager[object]:
        """Called for ``keepstep profile``. Run the framework's profiler until the context ends, then write one trace below ``folder``.

        ``stop`` ends the context. Call it before the script starts a profiler, because two at once crash the process."""


@runtime_checkable
class Measures(Protocol):
    """Optional for an ``Adapter``."""

    def gradient_bytes(self, parts: dict[str, Any]) -> int | None:
        """Called in rank 0 of a trial, after the first step. Return the size of all trainable parameters, if it is certain."""


@runtime_checkable
class ProfilesCollectives(Protocol):
    """Optional for an ``Adapter`` whose collectives show only in a profile. A trial takes one."""

    may_profile: bool  # False: this rank's communication stays unknown

    def communicates(self) -> bool:
        """Called after the first step of every job. Return whether several devices may train together."""

    def trace_operations(self, folder: Path, stop: Callable[[], None]) -> AbstractContextManager[object]:
        """Like ``Traces.trace``, but with the least overhead. The trace's name ends in ".xplane.pb"."""

    def step_mark(self) -> AbstractContextManager[object]:
        """Add an event named STEP_MARK to the trace."""

    def events(self, file: Path) -> Iterable[Event]:
        """Read the marks and the operations from the trace."""


@runtime_checkable
class Serves(Protocol):
    """For the ``Adapter`` of a strategy with roles."""

    @classmethod
    def serve(cls, environment: RankConfig) -> object:
        """Called instead of ``join`` in a serving rank. Start a server that runs in other threads, and return it."""


@runtime_checkable
class Tunes(Protocol):
    """Optional for an ``Adapter`` whose saved state includes settings, such as a learning rate."""

    def settings(self, parts: dict[str, Any]) -> Settings:
        """Called by ``restore`` before ``apply``. Return the settings as the script made them, so that changed ones can win."""


@runtime_checkable
class Reapplies(Protocol):
    """Optional for an ``Adapter``."""

    def reapply(self, parts: dict[str, Any]) -> None:
        """Called when a training loop of the framework has begun and may have changed the parts. Put the restored state in place again."""
