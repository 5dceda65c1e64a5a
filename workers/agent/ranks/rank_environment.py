"""The environment variables of launchers and ranks: torchrun's, the frameworks' and ours. PURE."""

import json
import os
import zlib
from collections.abc import Mapping
from pathlib import Path

from keepstep.common.env_expansion import VariableExpansion
from keepstep.frameworks.gpu_presence import encode_gpu_assignment
from keepstep.frameworks.registry import FRAMEWORKS, find_strategy
from keepstep.frameworks.site.sitecustomize import SEED_VARIABLE
from keepstep.protocol.rank_config import (
    IN_PLACE_VARIABLE,
    RECORDS_VARIABLE,
    TORCHRUN_VARIABLE,
    RankConfig,
    RankPosition,
    RestoreConfig,
)
from keepstep.protocol.report import ProtectionLevel, Source, is_serving_role
from keepstep.system.accelerators.vendors import NUMBERING, assigned_gpus, confine_variables
from workers.contract.agent_messages import LaunchOrder
from workers.contract.group_spec import GroupSpec
from workers.preparation.runtime import NODE_RUNTIME, PreparedRuntime
from workers.preparation.working_dir import job_home, saved_folder
from workers.storage.folders import local_path
from workers.system.processes import CLUSTER_MARK, MARK
from workers.system.unix_users import JOBS_HOME

# With Ray's variables, a script's ray.init() would join our cluster. The others are Ray's defaults
# for workers, not the user's choice.
_REMOVED_PREFIXES = ("RAY_", "PYTHONBREAKPOINT", "OMP_NUM_THREADS", "KEEPSTEP_")
# With these, a process could write a rank's snapshots and status, or take its place in the group.
_RANK_ONLY = frozenset(
    {
        "KEEPSTEP_SHM",
        "KEEPSTEP_RESTORE",
        "KEEPSTEP_STORE_SECRET",
        "KEEPSTEP_TRIAL",
        "KEEPSTEP_ROLE",
        "MASTER_ADDR",
        "MASTER_PORT",
        "TORCHELASTIC_USE_AGENT_STORE",
        TORCHRUN_VARIABLE,
        *(name for row in FRAMEWORKS.values() for name in row.reserved),
    }
)
_POSITION = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "NODE_RANK")
# A pod may have some of these, with values that describe the pod.
_SET_FOR_EACH_RANK = _RANK_ONLY | {*_POSITION, CLUSTER_MARK}


def node_environment(
    base: Mapping[str, str], runtime: PreparedRuntime = NODE_RUNTIME
) -> dict[str, str]:
    """Return the part of a launcher's environment that is the same for all jobs of a runtime.

    ``base``: the environment of a Ray worker.
    """
    env = {name: value for name, value in base.items() if not name.startswith(_REMOVED_PREFIXES)}
    if CLUSTER_MARK in base:  # by this mark, an embedded cluster finds and ends its processes
        env[CLUSTER_MARK] = base[CLUSTER_MARK]
    # An agent that runs as a project's Unix user has HOME=/nonexistent. It keeps that user's real
    # home in JOBS_HOME, for the job's processes.
    if JOBS_HOME in base:
        env["HOME"] = base[JOBS_HOME]
    env["PYTHONUNBUFFERED"] = "1"  # the log shows what a rank printed just before a crash
    env["PYTHONFAULTHANDLER"] = "1"  # and the Python stack when a signal such as SIGSEGV ends it
    # So that a set of strings has the same order on every node and after every restart.
    env.setdefault("PYTHONHASHSEED", "0")
    # After an error of NCCL, PyTorch sleeps four times this long before it aborts the rank. With
    # its default of 15 s, the failure would look like a hang.
    env.setdefault("TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC", "1000")
    env = NUMBERING | env  # by default, number the GPUs as the vendor's tools do
    for framework in FRAMEWORKS.values():
        env.update(framework.environment)
    env.update(runtime.env)
    env["PATH"] = _add_to_path(env.get("PATH", os.defpath), os.path.dirname(runtime.python))
    return env


def launcher_environment(
    base: Mapping[str, str],
    spec: GroupSpec,
    mark: str,
    interface: str | None,
    tmp: str,
    runtime: PreparedRuntime = NODE_RUNTIME,
    nccl_file: bool = False,
) -> dict[str, str]:
    """Return the environment of the launcher, which all processes of the node inherit.

    ``base``: the environment of a Ray worker.
    ``mark``: the name by which we find the job's processes on this node.
    ``interface``: the network interface with the node's address.
    ``nccl_file``: whether a configuration file names NCCL's interface.
    """
    env = node_environment(base, runtime)
    env["OMP_NUM_THREADS"] = str(
        max(1, int(spec.resources.cpus_per_node) // spec.resources.processes_per_node)
    )
    env["TMPDIR"] = tmp  # we remove what killed processes leave there
    # Show only the job's GPUs, and record that assignment in a variable for the ranks. Then add the
    # job's own ``env``, which may choose only among these GPUs.
    env.update(assigned_gpus(spec.resources.gpus_per_node, base))
    env.update(encode_gpu_assignment(spec.resources.gpus_per_node, env))
    env.update(confine_variables(spec.env, spec.resources.gpus_per_node, base))
    return _add_job_variables(env, spec, mark, interface, nccl_file)


def in_place_environment(
    base: Mapping[str, str],
    given: Mapping[str, str],
    spec: GroupSpec,
    mark: str,
    interface: str | None,
    nccl_file: bool = False,
) -> dict[str, str]:
    """Like ``launcher_environment``, but keep the variables ``given`` to `keepstep launch`."""
    defaults = node_environment({name: base[name] for name in base.keys() & {CLUSTER_MARK}})
    env = {name: value for name, value in defaults.items() if name not in ("PATH", *NUMBERING)}
    if spec.resources.processes_per_node > 1:  # as under torchrun
        env["OMP_NUM_THREADS"] = "1"
    env |= {name: value for name, value in given.items() if name not in _SET_FOR_EACH_RANK}
    env |= spec.env | {IN_PLACE_VARIABLE: "1"}
    env |= encode_gpu_assignment(spec.resources.gpus_per_node, env)
    return _add_job_variables(env, spec, mark, interface, nccl_file)


def _add_job_variables(
    env: dict[str, str], spec: GroupSpec, mark: str, interface: str | None, nccl_file: bool
) -> dict[str, str]:
    # By default, gloo uses the address of the host name, which other hosts may not reach.
    if interface is not None:
        env.setdefault("GLOO_SOCKET_IFNAME", interface)
    if interface is not None and not nccl_file:
        # "=": this interface only, not all with that prefix.
        env.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")
    return env | {MARK: mark, "KEEPSTEP_JOB_ID": spec.job_id, "KEEPSTEP_ATTEMPT": str(spec.attempt)}


def _add_to_path(path: str, folder: str) -> str:
    """Put the interpreter's folder at the front of PATH, unless it is already on it.

    Then ``torchrun`` and ``python`` match the interpreter, as in an activated environment.
    """
    return path if folder in path.split(os.pathsep) else os.pathsep.join((folder, path))


def rank_environment(
    spec: GroupSpec,
    position: int,
    local_rank: int,
    order: LaunchOrder,
    shm: str,
    saved: str,
    staged: str | None,
) -> dict[str, str]:
    """Return the variables that a rank gets in addition to the launcher's.

    ``position``: the place of its node among the active nodes.
    ``saved``: the folder for the script's own checkpoints.
    ``staged``: the name of the checkpoint in shared memory that it restores, if any.
    """
    rank = position * spec.resources.processes_per_node + local_rank
    config = _rank_config(spec, rank, local_rank, order, shm, staged)
    env = config.variables() | {
        "KEEPSTEP_NODE_RANK": str(position),
        "KEEPSTEP_CHECKPOINT_DIR": saved,
        SEED_VARIABLE: str(_derive_seed(spec, rank)),
    }
    # This folder caches compiled functions. GPUs tune their kernels together, and may deadlock if
    # only some nodes find a function there. So a GPU job gets it only if all nodes share it.
    nodes_share_cache = local_path(spec.storage_url) or spec.resources.nodes == 1
    if nodes_share_cache or not spec.resources.gpus_per_node:
        env["KEEPSTEP_CACHE_DIR"] = os.path.join(os.path.dirname(saved), "cache")
    # An object store gets no copy of the cache, so there the records stay with the saved files.
    if local_path(spec.storage_url):
        env[RECORDS_VARIABLE] = env["KEEPSTEP_CACHE_DIR"]
    torchrun = {name: env[f"KEEPSTEP_{name}"] for name in _POSITION}
    torchrun |= _torchrun_variables(spec, position, rank, order)
    # A launch tool inside the job's command reads torchrun's variables from this JSON.
    env[TORCHRUN_VARIABLE] = json.dumps(torchrun)
    strategy = find_strategy(spec.framework, spec.strategy)
    # A single process gets no torchrun variables, so it runs as it would by itself. But a job that
    # has shrunk to one process must stay distributed.
    has_shrunk = len(spec.nodes) < spec.resources.nodes
    is_distributed = strategy.always_distributed or spec.world_size > 1 or has_shrunk
    if is_distributed:
        env |= torchrun | _accelerate_variables(spec)
    if strategy.peer_variables:  # TensorFlow and JAX need the addresses of the other ranks
        env |= strategy.peer_variables(order.peers, rank, spec.roles)
    return env


def expand_for_rank(
    job_env: Mapping[str, str], node_variables: Mapping[str, str], rank_variables: Mapping[str, str]
) -> VariableExpansion:
    """Expand the references in the job's ``env`` with the variables of a node and a rank.

    References cannot reach KeepStep's private variables, with which a process could write a rank's
    snapshots. Otherwise a command of ``job exec`` would get copies through the job's ``env``.
    """
    public = {
        name: value
        for name, value in rank_variables.items()
        if not (name in _RANK_ONLY and name.startswith("KEEPSTEP_"))
    }
    return VariableExpansion(job_env, {**node_variables, **public})


def exec_environment(rank_variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of a rank that a command beside it gets."""
    return {name: value for name, value in rank_variables.items() if name not in _RANK_ONLY}


def _derive_seed(spec: GroupSpec, rank: int) -> int:
    """Return the rank's seed of 32 bits, which is the same at each start."""
    if spec.trial:
        return spec.trial.seed
    return zlib.crc32(f"{spec.first_job_id or spec.job_id} {rank}".encode())


def _rank_config(
    spec: GroupSpec, rank: int, local_rank: int, order: LaunchOrder, shm: str, staged: str | None
) -> RankConfig:
    """Return all that KeepStep's code in a rank needs to know about its job and its place."""
    per_node = spec.resources.processes_per_node
    role = spec.role_of(rank)
    restore = order.restore
    # A serving rank, such as a parameter server, counts all processes. Training ranks count only
    # each other.
    world_size = spec.processes if is_serving_role(role) else spec.world_size
    checkpoint_every = spec.checkpoint.every_steps
    snapshot_every = spec.checkpoint.snapshot_every_steps
    folders = _source_folders(spec, restore.step)
    asks_to_shrink = spec.resources.min_nodes not in (None, spec.resources.nodes)
    # The rank gets this only if there is a state to restore.
    restore_from = RestoreConfig(
        restore.step,
        str(restore.source),
        staged,
        restore.world_size,
        folders,
        # A retry may begin where its parent did, at the state of ``start_from``.
        is_retry=spec.parent_url is not None and folders is None,
    )
    return RankConfig(
        position=RankPosition(
            rank, world_size, local_rank, min(per_node, world_size), order.generation
        ),
        framework=spec.framework,
        strategy=spec.strategy,
        devices=spec.resources.devices_per_node,
        shm=Path(shm),
        every_steps=None if checkpoint_every == "auto" else checkpoint_every,
        snapshot_every=None if snapshot_every == "auto" else snapshot_every,
        restore=None if restore.source == Source.NONE else restore_from,
        store_secret=order.store_secret,
        trial=spec.trial,
        # The size that a job which has shrunk would have with all its nodes.
        full_world_size=world_size if role else spec.resources.nodes * per_node,
        node_counts=list(spec.node_counts) if asks_to_shrink else None,
        role=role,
        # The job has turned its regular checkpoints off.
        unprotected=checkpoint_every is None and spec.checkpoint.every_seconds is None,
        min_protection=_required_rank_protection(spec),
        verifies=spec.restart.verification != "skip",
        failure_gap_s=order.failure_gap_s,
    )


def _required_rank_protection(spec: GroupSpec) -> ProtectionLevel:
    """Return the level of protection that ranks must reach themselves."""
    required = ProtectionLevel(spec.restart.min_protection)
    if spec.restart.resume and required is ProtectionLevel.OWN_CHECKPOINTS:
        return ProtectionLevel.NONE  # with ``restart.resume``, the job has those in any case
    return required


def _source_folders(spec: GroupSpec, step: int) -> list[str] | None:
    """Return the folders whose files the restored state of ``step`` may name.

    A job may start from a checkpoint that it has not written, its origin. Such a state must not
    point the job at arbitrary files, so it gets only the folders of the origin's job. None allows
    any folder, because this job or the one that it retries wrote the state.
    """
    origin = spec.origin
    if origin is None or step > origin.step:  # a later step is this job's own
        return None
    # A checkpoint from a plain path or from another project may have any author. Allow no folder.
    if not origin.job_id or origin.is_of_other_project:
        return []
    is_retry_of_origin = os.path.basename(spec.parent_url or "") == origin.job_id
    if is_retry_of_origin:
        return None
    origin_storage_url = origin.url.rsplit("/", 2)[0]  # two levels above its checkpoint
    work = job_home(origin_storage_url, origin.job_id) / "work"
    return [str(work), str(saved_folder(work))]


def _torchrun_variables(
    spec: GroupSpec, position: int, rank: int, order: LaunchOrder
) -> dict[str, str]:
    env = {
        "GROUP_RANK": str(position),
        "GROUP_WORLD_SIZE": str(len(spec.nodes)),
        "ROLE_RANK": str(rank),
        "ROLE_WORLD_SIZE": str(spec.world_size),
        "ROLE_NAME": "default",
        "MASTER_ADDR": order.master_address,
        "MASTER_PORT": str(order.master_port),
        "TORCHELASTIC_RESTART_COUNT": str(order.generation),
        "TORCHELASTIC_MAX_RESTARTS": str(
            spec.in_place.restarts if spec.in_place else spec.restart.max_infrastructure
        ),
        "TORCHELASTIC_RUN_ID": spec.job_id,
    }
    if order.agent_store:  # without such a store, this variable makes ranks wait forever
        env["TORCHELASTIC_USE_AGENT_STORE"] = "True"
    return env


def _accelerate_variables(spec: GroupSpec) -> dict[str, str]:
    """Return the variable that makes accelerate and the Trainer train together on CPUs.

    Without it, each rank would train alone. Jobs with GPUs need none, and one that runs in place
    must behave as under torchrun.
    """
    if spec.resources.gpus_per_node or spec.in_place:
        return {}
    # ACCELERATE_USE_CPU=true turns DeepSpeed off. So the default is "false" for a job that asks for
    # DeepSpeed on CPUs.
    default = "false" if spec.env.get("DS_ACCELERATOR") == "cpu" else "true"
    return {"ACCELERATE_USE_CPU": spec.env.get("ACCELERATE_USE_CPU", default)}
