"""Refuses a second training whose processes take the same ranks in a PyTorch process group.

Each rank runs the job's command. If that is a launcher that we don't know, each copy starts a whole
training, and all of them write the same files. A launcher whose processes form one group is fine.
"""

from __future__ import annotations

import contextlib
import inspect
import os
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.common.records import find_record
from keepstep.frameworks.site.sitecustomize import RANK_PID_VARIABLE
from keepstep.patches.launching import GROUP_CLAIMS
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.run.claim import refuse_launcher

if TYPE_CHECKING:
    from types import ModuleType

_SECOND_TRAINING = (
    "two trainings claim rank {}, and would overwrite each other's files. "
    "Each of the job's ranks runs your command, which starts its own processes. {}"
)
_ONE_PER_NODE = "Set resources.processes_per_node to 1, or run the training script directly"
_ONE_PER_JOB = "Give your launcher $NODE_RANK and $MASTER_ADDR, or set resources.nodes to 1"


def hook_process_groups(c10d: ModuleType) -> None:
    GROUP_CLAIMS.check(c10d=c10d)
    GROUP_CLAIMS.wrap(c10d, _new_process_group_helper=partial(_create_group, c10d))


def _create_group(c10d: ModuleType, create: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Claim this process's rank in a new default group. Raises NestedLauncher.

    A script may arrange the job's own processes as it likes, and helpers often have a group of one.
    """
    config = read_environment()
    arguments = inspect.signature(create).bind(*args, **options).arguments
    rank, size = arguments["group_rank"], arguments["group_size"]
    is_launched = os.environ.get(RANK_PID_VARIABLE) != str(os.getpid())
    if config.shm and is_launched and size > 1 and not c10d.is_initialized():
        if config.position.local_world_size > 1:
            _claim_before_training(partial(_claim, config, config.shm, rank, size, _ONE_PER_NODE))
        elif config.position.world_size > 1:
            folder = find_record(config, "groups")
            _claim_before_training(partial(_claim, config, folder, rank, size, _ONE_PER_JOB))
    return create(*args, **options)


def _claim_before_training(claim: Callable[[], None]) -> None:
    """Claim when an optimizer is built or used. Other groups may only serve or prepare data."""
    import torch
    from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

    claim = cache(claim)

    def add_group(add: Callable[..., None], *args: Any, **options: Any) -> None:
        claim()
        add(*args, **options)

    GROUP_CLAIMS.wrap(Optimizer, add_param_group=add_group)
    register_optimizer_step_pre_hook(lambda *_: None if torch.compiler.is_compiling() else claim())


def _claim(config: RankConfig, folder: Path, rank: int, size: int, remedy: str) -> None:
    """A link holds the claim, because even NFS creates it with its content in one step."""
    link = folder / f"group-{config.position.generation}-{rank}-of-{size}"
    claimant = str(config.position.rank)
    with contextlib.suppress(OSError):  # full storage must not end a training
        folder.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            link.symlink_to(claimant)
        if os.readlink(link) != claimant:
            refuse_launcher(config, _SECOND_TRAINING.format(rank, remedy))
