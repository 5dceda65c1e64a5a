"""The table of frameworks, and the versions of each library that resume exactly.

Importing it loads no framework.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from keepstep.frameworks.base import FrameworkAdapter


@dataclass(frozen=True)
class StrategySpec:
    """How the ranks of a job work together."""

    name: str | None
    one_process: bool = False  # a single process drives all devices of a single node
    # A rank drives one GPU; otherwise the ranks of a node divide its GPUs.
    rank_per_gpu: bool = False
    always_distributed: bool = False  # even a single rank gets torchrun's variables
    caveat: str = ""  # shown when a job is submitted or planned
    # If set, each rank gets a port of its own in every generation. Takes "host:port" of all ranks,
    # a rank, and the roles of all ranks if they have any. Returns the rank's variables.
    peer_variables: Callable[[Sequence[str], int, Sequence[str]], dict[str, str]] | None = None
    has_roles: bool = False  # jobs must set ``roles``, and the adapter must implement ``serve``
    adapter: str | None = None  # instead of the framework's


@dataclass(frozen=True)
class FrameworkErrors:
    """Parts of a framework's error messages. They apply to all jobs: a plain one may use it too."""

    lost_peer: tuple[str, ...] = ()  # another rank has failed first
    lost_peer_aborts: tuple[str, ...] = ()  # the same, printed before it aborts the process
    out_of_memory: tuple[str, ...] = ()
    out_of_memory_types: tuple[str, ...] = ()  # whole names of exception classes
    child_killed: tuple[str, ...] = ()  # a signal has killed a worker of a data loader


@dataclass(frozen=True)
class BottleneckAdvice:
    """What to tell a user whose job waits for data, or whose waits KeepStep cannot see."""

    faster_data: str = "Load the next batch in the background, or move the files to local disk."
    measure_data: str = (
        "Wrap the data source of your loop: `for batch in keepstep.data.timed(source)`."
    )
    measure_communication: str = "Compare the step time with that of a single rank."


@dataclass(frozen=True)
class FrameworkSpec:
    """The facts about one framework. Only the first two are required."""

    strategies: tuple[StrategySpec, ...]  # the default first
    adapter: str  # "module:class" of a ``FrameworkAdapter``
    title: str = ""  # its name in a sentence
    module: str | None = None  # a script that has imported it uses this framework
    implied_by: tuple[str, ...] = ()  # libraries that suggest it, if a script imports no framework
    extra: str | None = None  # keepstep[extra] installs it
    preload: tuple[str, ...] = ()  # modules that the launcher imports before it forks ranks
    # Libraries that the launcher also preloads if the program imports them. They must do no harm
    # to a program that never reaches that import.
    preloadable: tuple[str, ...] = ()
    rendezvous_store: bool = False  # torch's store listens before the ranks start
    # Defaults for the ranks of every job: plain ones may use it too.
    environment: Mapping[str, str] = field(default_factory=dict)
    reserved: tuple[str, ...] = ()  # variables that jobs must not set
    # Top-level modules, each with the prefixes of variables that it reads only while it is
    # imported. A script that sets one before its own import gets a new interpreter, unless the
    # variable is in ``read_later``.
    read_at_import: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    read_later: tuple[str, ...] = ()  # or not worth seconds of every start
    # Parts of "function (file:line)" in a stack. A rank whose innermost frame is in ``waits`` can
    # only wait for other ranks. One of ``may_wait`` below the user's code suggests it: enough to
    # blame another rank, but these packages also write checkpoints and read data.
    waits: tuple[str, ...] = ()
    may_wait: tuple[str, ...] = ()
    shared_gpus: str = ""  # shown for a job with more ranks than GPUs
    # Part of the path of a native library that runs collectives without a Python frame.
    runtime: str | None = None
    errors: FrameworkErrors = FrameworkErrors()
    advice: BottleneckAdvice = BottleneckAdvice()
    # Only for a trainer.
    base: str | None = None  # the framework that it runs on
    packages: tuple[str, ...] = ()  # that a runtime needs besides ``module``
    # Modules that training imports if they are installed, even if the script does not.
    libraries: tuple[str, ...] = ()


KERAS_3_FIT = (
    "Keras 3 cannot run `model.fit` on several workers. "
    "Use `import tf_keras as keras`, or write your own training loop"
)
FIT_CAVEAT = (
    "On several workers, `model.fit` needs `import tf_keras as keras`. "
    "Ignore this if your script has that line, or its own loop"
)
ABORTED_BY_JAX = "JAX distributed service detected fatal errors"
_USE_PROFILER = "Run your framework's profiler, and look at the collectives."


def tf_config_variables(
    peers: Sequence[str], rank: int, roles: Sequence[str] = ()
) -> dict[str, str]:
    """Return TF_CONFIG for one rank. ``peers`` and ``roles`` have an item for each rank."""
    roles = roles or ["worker"] * len(peers)
    cluster = {
        name: [peer for peer, role in zip(peers, roles, strict=True) if role == name]
        for name in dict.fromkeys(roles)
    }
    own_role = roles[rank]
    index_in_role = roles[:rank].count(own_role)
    config = {"cluster": cluster, "task": {"type": own_role, "index": index_in_role}}
    return {"TF_CONFIG": json.dumps(config)}


def jax_variables(peers: Sequence[str], rank: int, roles: Sequence[str]) -> dict[str, str]:
    """Return the variables with which a rank of JAX finds the coordinator, which is in rank 0."""
    return {
        "JAX_COORDINATOR_ADDRESS": peers[0],
        "JAX_NUM_PROCESSES": str(len(peers)),
        "JAX_PROCESS_ID": str(rank),
    }


BASES = {
    "pytorch": FrameworkSpec(
        strategies=(
            StrategySpec("ddp", rank_per_gpu=True, always_distributed=True),
            StrategySpec("auto", rank_per_gpu=True),
        ),
        title="PyTorch",
        adapter="keepstep.frameworks.pytorch.adapter:TorchAdapter",
        module="torch",
        implied_by=(
            "accelerate",
            "diffusers",
            "lightning",
            "peft",
            "pytorch_lightning",
            "sentence_transformers",
            "timm",
            "transformers",
            "trl",
        ),
        extra="torch",
        preload=(
            "torch",
            "torch.optim",
            "torch._dynamo",
            "torch.distributed",
            "torch.nn.parallel",
            "torch.utils.data",
            "keepstep.frameworks.pytorch.adapter",
            "keepstep.frameworks.pytorch.process_groups",
            "keepstep.launcher.launch_tools",
            "keepstep.run.start",
        ),
        preloadable=(
            "accelerate",
            "datasets",
            "deepspeed",
            "evaluate",
            "lightning",
            "peft",
            "pytorch_lightning",
            "torchtitan",
            "transformers",
            "trl",
            "keepstep.lightning",
            "keepstep.transformers",
        ),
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
        shared_gpus=(
            "NCCL refuses that. Lower processes_per_node or raise gpus_per_node, "
            "unless your script creates a gloo group itself"
        ),
        errors=FrameworkErrors(
            lost_peer=(
                "DistNetworkError: ",
                # Other exceptions quote these. Older versions begin the last in lower case.
                "Socket Timeout",
                "Failed to recv, got 0 bytes",
                "failed to recv, got 0 bytes",
            ),
            out_of_memory=("can't allocate memory",),
            out_of_memory_types=("OutOfMemoryError",),
            child_killed=("is killed by signal", "exited unexpectedly"),
        ),
        advice=BottleneckAdvice(
            faster_data=(
                "Raise the DataLoader's num_workers (up to one per free core), "
                "or move the files to local disk."
            ),
            measure_communication=(
                "Pass the DDP or FSDP module to run.restore. "
                "If you use neither, run torch.profiler."
            ),
        ),
    ),
    "tensorflow": FrameworkSpec(
        strategies=(
            StrategySpec("mirrored", one_process=True),
            StrategySpec(
                "multi_worker_mirrored", peer_variables=tf_config_variables, caveat=FIT_CAVEAT
            ),
            StrategySpec(
                "parameter_server",
                peer_variables=tf_config_variables,
                has_roles=True,
                caveat=FIT_CAVEAT,
                adapter="keepstep.frameworks.tensorflow.parameter_server:ParameterServerAdapter",
            ),
        ),
        title="TensorFlow",
        adapter="keepstep.frameworks.tensorflow.adapter:TensorFlowAdapter",
        module="tensorflow",
        implied_by=("keras", "tf_keras"),
        extra="tensorflow",
        preload=(
            "tensorflow",
            "keras",
            "keepstep.frameworks.tensorflow.adapter",
            "keepstep.run.start",
            "keepstep.keras",
        ),
        environment={"TF_CPP_MIN_LOG_LEVEL": "2"},
        reserved=("TF_CONFIG",),
        read_at_import={"tensorflow": ("TF_", "TF2_"), "keras": ("KERAS_",)},
        read_later=(
            "TF_CPP_MIN_LOG_LEVEL",
            "TF_CPP_MAX_VLOG_LEVEL",
            "TF_FORCE_GPU_ALLOW_GROWTH",
            "TF_GPU_ALLOCATOR",
        ),
        may_wait=("(tensorflow/python/eager/execute.py", "(tensorflow/python/eager/context.py"),
        errors=FrameworkErrors(
            lost_peer=(
                "GRPC error information from remote target /job:worker",
                "GRPC error information from remote target /job:ps",
            ),
            out_of_memory_types=("ResourceExhaustedError",),
        ),
        advice=BottleneckAdvice(
            faster_data=(
                "Pass num_parallel_calls to the dataset's map and end it with prefetch, "
                "or move the files to local disk."
            ),
            measure_data=(
                "Run TensorFlow's profiler, and look at IteratorGetNext. "
                "In your own loop, wrap the dataset in keepstep.data.timed."
            ),
            measure_communication=_USE_PROFILER,
        ),
    ),
    "jax": FrameworkSpec(
        strategies=(StrategySpec("data_parallel", peer_variables=jax_variables),),
        title="JAX",
        adapter="keepstep.frameworks.jax.adapter:JaxAdapter",
        module="jax",
        implied_by=("flax", "optax"),
        extra="jax",
        preload=(
            "jax",
            "jax.experimental.multihost_utils",
            "keepstep.frameworks.jax.adapter",
            "keepstep.run.start",
            "keepstep.data",
            "numpy.random",
        ),
        preloadable=("datasets", "flax", "optax"),
        reserved=("JAX_COORDINATOR_ADDRESS", "JAX_PROCESS_ID", "JAX_NUM_PROCESSES"),
        read_at_import={"jax": ("JAX_",)},
        may_wait=(
            "(jax/experimental/multihost_utils.py",
            "(jax/_src/array.py",
            "block_until_ready (jax/",
            "(keepstep/frameworks/jax",
        ),
        runtime="/jaxlib/",
        errors=FrameworkErrors(
            lost_peer=("Gloo context initialization failed",),
            lost_peer_aborts=(ABORTED_BY_JAX,),
        ),
        advice=BottleneckAdvice(measure_communication=_USE_PROFILER),
    ),
    "plain": FrameworkSpec(
        strategies=(StrategySpec(None),), adapter="keepstep.frameworks.base:PlainAdapter"
    ),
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
    "lightning": replace(
        _TRAINER,
        title="Lightning",
        extra="lightning",
        packages=("lightning",),
        libraries=("keepstep.lightning",),
    ),
}
LOST_PEER_ABORTS = tuple(text for row in BASES.values() for text in row.errors.lost_peer_aborts)


def base_framework(framework: str) -> str:
    """Return the framework that a trainer runs on, or else the given one."""
    return FRAMEWORKS[framework].base or framework


def list_node_counts(framework: str, nodes: int, min_nodes: int | None) -> tuple[int, ...]:
    """Return the numbers of nodes that a job's spec allows, largest first.

    A trainer keeps its global batch only if each rank can do the work of several whole ranks.
    """
    counts = range(nodes, (min_nodes or nodes) - 1, -1)
    is_trainer = FRAMEWORKS[framework].base is not None
    return tuple(count for count in counts if not is_trainer or nodes % count == 0)


def find_strategy(framework: str, name: str | None) -> StrategySpec:
    """Return the framework's strategy with that name, else its default."""
    strategies = FRAMEWORKS[framework].strategies
    return next((strategy for strategy in strategies if strategy.name == name), strategies[0])


def sharing_caveat(framework: str, ranks: int, gpus: int) -> str:
    """Return a warning if the ranks of a node must share GPUs, else an empty string."""
    if not 0 < gpus < ranks:
        return ""
    advice = FRAMEWORKS[framework].shared_gpus
    if not advice:
        return ""
    return (
        f"resources.processes_per_node = {ranks} is more than gpus_per_node = {gpus}, "
        f"so ranks share a GPU. {advice}"
    )


def load_adapter_class(name: str | None, strategy: str | None) -> type[FrameworkAdapter]:
    """Return the adapter of ``name``, else of the framework that the script has imported.

    Raises ValueError for another name.
    """
    # A plain job may run a script of any framework, so it gets that framework's adapter too.
    if name in (None, "plain"):
        imported = [
            framework
            for framework, framework_spec in FRAMEWORKS.items()
            if framework_spec.module in sys.modules
        ]
        name = imported[0] if imported else "plain"
    if name not in FRAMEWORKS:
        raise ValueError(f"framework: {name!r} is not known; use {format_choices(FRAMEWORKS)}")
    strategy_spec = find_strategy(name, strategy)
    module, _, class_name = (strategy_spec.adapter or FRAMEWORKS[name].adapter).partition(":")
    adapter: type[FrameworkAdapter] = getattr(import_module(module), class_name)
    return adapter


def framework_of_strategy(strategy: str) -> str:
    """Return the framework that has this strategy. Raises ValueError if none does."""
    owners = {
        each.name: name
        for name, framework_spec in BASES.items()
        for each in framework_spec.strategies
        if each.name
    }
    if strategy not in owners:
        raise ValueError(f"strategy: {strategy!r} is not known; use {format_choices(owners)}")
    return owners[strategy]


def format_choices(names: Collection[str]) -> str:
    """Return "a, b or c"."""
    *others, last = names
    return f"{', '.join(others)} or {last}" if others else last


SUPPORTED = {  # the oldest and the newest minor version
    "torch": ("2.6", "2.16"),
    "torchdata": ("0.11", "0.11"),
    "lightning": ("2.5", "2.6"),
    "transformers": ("4.51", "5.27"),
    "accelerate": ("1.2", "1.16"),
    "deepspeed": ("0.16", "0.20"),
    "tensorflow": ("2.18", "2.22"),
    "tf_keras": ("2.18", "2.22"),
    "keras": ("3.5", "3.16"),
    "jax": ("0.5", "0.12"),
}
TESTED = {  # all tests run with these, so a runtime prefers them
    "torch": "2.16",
    "torchdata": "0.11",
    "lightning": "2.6",
    "transformers": "5.27",
    "accelerate": "1.16",
    "deepspeed": "0.20",
    "tensorflow": "2.22",
    "tf_keras": "2.22",
    "keras": "3.16",
    "jax": "0.12",
}
_ALIASES = {"pytorch_lightning": "lightning"}
# Scripts use these for other things too. Only our callbacks touch their internals.
_CALLBACKS = {
    "lightning": "keepstep.integrations.lightning.callback",
    "transformers": "keepstep.integrations.transformers.callback",
    "accelerate": "keepstep.integrations.transformers.callback",
}
UNTESTED = (
    "This job uses {module} {version}, but KeepStep is tested only with {oldest} to "
    "{newest}. A restart may fail or differ from an undisturbed run. "
    "Install one of those versions, or check your script with `keepstep study resume`"
)


def find_untested_libraries() -> Iterator[str]:
    """Yield a warning for each library that the script uses in a version outside of SUPPORTED.

    It imports none itself.
    """
    for module in (*SUPPORTED, *_ALIASES):
        library = _ALIASES.get(module, module)
        # A trainer's version matters only if our callback for it is loaded. Any other library
        # matters once it is imported.
        if _CALLBACKS.get(library, module) not in sys.modules:
            continue
        # Other libraries import DeepSpeed unasked, so it counts only once it is initialized.
        if library == "deepspeed" and not _is_deepspeed_initialized():
            continue
        version = getattr(sys.modules.get(module), "__version__", None)
        if version is None:
            continue
        oldest, newest = SUPPORTED[library]
        if not _parse_minor(oldest) <= _parse_minor(str(version)) <= _parse_minor(newest):
            yield UNTESTED.format(module=module, version=version, oldest=oldest, newest=newest)


def _is_deepspeed_initialized() -> bool:
    is_initialized = getattr(sys.modules.get("deepspeed.comm"), "is_initialized", None)
    return bool(is_initialized and is_initialized())


def _parse_minor(version: str) -> list[int]:
    """Return [major, minor] of a version such as "2.13.0+cpu"."""
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
