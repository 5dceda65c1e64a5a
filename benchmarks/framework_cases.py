"""The rows of ``frameworks.py``.

Each script takes ``--steps N``. Its rank 0 prints ``step=N ...`` after each step and ``weights=HASH`` at the end.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from systems.system import SCRIPTS

from keepstep.frameworks.registry import tf_config_variables

EXAMPLE = Path(__file__).parents[1] / "examples" / "char_lm"


@dataclass(frozen=True)
class Case:
    """A job of KeepStep. ``spec`` has the fields in which it differs from PyTorch with one rank on each of two nodes."""

    title: str
    script: Path
    spec: Mapping[str, Any] = field(default_factory=dict)
    args: Sequence[str] = ()
    victim: int | None = None  # the rank to hit; None: a random one
    spares: int = 0
    also_with_spare: bool = False  # kill a node of a second job, whose spare has imported the libraries


@dataclass(frozen=True)
class Relaunch:
    """A framework's own checkpoints, in the current folder. Ranks get torchrun's variables, and ``env(rank, a free port per rank)``."""

    title: str
    script: Path
    ranks: int = 2
    env: Callable[[int, Sequence[int]], Mapping[str, str]] = lambda rank, ports: {}
    args: Sequence[str] = ()


JAX = EXAMPLE / "with_jax" / "train.py"
TENSORFLOW = EXAMPLE / "with_tensorflow" / "train.py"
PS = EXAMPLE.with_name("digits") / "with_parameter_servers" / "train.py"
PS_SPEC = {"framework": "tensorflow", "strategy": "parameter_server", "roles": {"chief": 1, "worker": 2, "ps": 1}}

CASES: dict[str, Case | Relaunch] = {
    "ddp": Case("PyTorch, `ddp`", EXAMPLE / "train.py"),
    "fully_shard": Case("PyTorch, `fully_shard`", SCRIPTS / "fully_sharded.py"),
    "lightning": Case("Lightning, digits", EXAMPLE.with_name("digits") / "with_lightning" / "train.py", args=("--nodes", "2")),
    "lightning_checkpoints": Relaunch(
        "Lightning, digits, its checkpoints every 100 steps",
        SCRIPTS / "with_lightning.py",
        env=lambda rank, ports: {"TORCHELASTIC_RUN_ID": "benchmark", "LOCAL_RANK": "0", "GROUP_RANK": str(rank)},
        args=("--nodes", "2"),
    ),
    "mirrored": Case(
        "TensorFlow, `mirrored`",
        TENSORFLOW,
        {"framework": "tensorflow", "resources": {"nodes": 1, "devices_per_node": 2, "cpus_per_node": 1, "memory_gb": 2}},
    ),
    "multi_worker_mirrored": Case(
        "TensorFlow, `multi_worker_mirrored`", TENSORFLOW, {"framework": "tensorflow", "strategy": "multi_worker_mirrored"}
    ),
    "backup_and_restore": Relaunch(
        "TensorFlow, BackupAndRestore every 100 steps",
        SCRIPTS / "with_backup.py",
        env=lambda rank, ports: tf_config_variables([f"127.0.0.1:{port}" for port in ports], rank),
    ),
    "jax": Case("JAX", JAX, {"framework": "jax"}),
    "jax_no_cache": Case("JAX, no compilation cache", JAX, {"framework": "jax", "env": {"JAX_ENABLE_COMPILATION_CACHE": "false"}}),
    "parameter_server": Case("TensorFlow, `parameter_server`, digits, a worker is hit", PS, PS_SPEC, victim=1),
    "parameter_server_ps": Case("TensorFlow, `parameter_server`, digits, the ps is hit", PS, PS_SPEC, victim=3),
    "orbax": Relaunch("JAX, Orbax every 100 steps and JAX's cache", SCRIPTS / "with_orbax.py"),
}

# By row: its title, the job's framework, and the script with its sharding.
STACKS = {
    "deepspeed": ("DeepSpeed, ZeRO 2", "pytorch", "stack_deepspeed.py", "zero2"),
    "trainer_fsdp": ("`Trainer`, FSDP", "transformers", "stack_trainer.py", "fsdp"),
    "trainer_deepspeed": ("`Trainer`, ZeRO 3", "transformers", "stack_trainer.py", "zero3"),
    "trl": ("TRL, LoRA", "transformers", "stack_trl.py", "ddp"),
    "lightning_fsdp": ("Lightning, `fully_shard`", "lightning", "stack_lightning.py", "fsdp"),
    "lightning_deepspeed": ("Lightning, ZeRO 2", "lightning", "stack_lightning.py", "zero2"),
    "accelerate": ("accelerate, FSDP", "pytorch", "stack_accelerate.py", "fsdp"),
    "torchtitan": ("torchtitan, FSDP", "pytorch", "stack_torchtitan.py", "fsdp"),
}
STACK_ENV = {"DS_ACCELERATOR": "cpu", "HF_HOME": "cache", "HF_HUB_OFFLINE": "1"}


def _one_rank_per_node(env: dict[str, str], rank: int, ports: Sequence[int]) -> dict[str, str]:
    return env | {"TORCHELASTIC_RUN_ID": "bench", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "GROUP_RANK": str(rank)}


for _name, (_title, _framework, _script, _sharding) in STACKS.items():
    _env = STACK_ENV | ({"PYTHONPATH": str(SCRIPTS / "torchtitan_on_cpus")} if _name == "torchtitan" else {})
    CASES[_name] = Case(_title, SCRIPTS / _script, {"framework": _framework, "env": _env}, [_sharding], also_with_spare=True)
    CASES[f"{_name}_checkpoints"] = Relaunch(
        f"{_title}, its checkpoints every 100 steps",
        SCRIPTS / _script,
        env=partial(_one_rank_per_node, _env),
        args=[_sharding, "--own-checkpoints"],
    )
