"""Gives a Lightning fit on fewer nodes the steps of the full job.

See ``keepstep.integrations.trainers.resizing``.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from keepstep.frameworks.pytorch.loaders.batches_loader import group_batches
from keepstep.integrations.trainers.entry import TrainerPatches
from keepstep.integrations.trainers.resizing import (
    GlobalBatch,
    SizeObstacle,
    has_shrunk,
    keep_running_statistics,
    list_served_ranks,
)
from keepstep.patches.trainers import FIT_SHRINKING
from keepstep.protocol.rank_config import read_environment

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_OTHER_LOADER = SizeObstacle(
    "KeepStep can divide only the batches of one DistributedSampler over all ranks",
    "Train on one DataLoader with a length and no sampler of your own, without tensor parallelism",
)
_MANUAL = SizeObstacle(
    "With manual optimization, KeepStep cannot accumulate gradients", "Use automatic optimization"
)
_RELOADS = SizeObstacle(
    "KeepStep cannot check the loaders of later epochs", "Remove reload_dataloaders_every_n_epochs"
)
_OTHER_VERSION = SizeObstacle(
    "KeepStep cannot accumulate gradients in this version of Lightning", "Use the newest KeepStep"
)


class FitShrinking:
    """Follows one call of ``Trainer.fit``, and changes it only if the job has shrunk."""

    framework = "lightning"

    def __init__(self, trainer: Trainer, patches: TrainerPatches) -> None:
        self.global_batch: GlobalBatch | None = None  # None: we cannot divide the loader's batches
        self._trainer = trainer
        self._adopted_loader: DataLoader[Any] | None = None  # ``global_batch`` describes it
        self._full_size = read_environment().full_world_size
        self._has_shrunk = has_shrunk()
        self._other_batches: list[Any] = []  # of the current group; Lightning has the first
        if self._has_shrunk:
            patches.wrap(FIT_SHRINKING, trainer.strategy, backward=self._backward)

    def list_obstacles(self) -> dict[SizeObstacle, object]:
        trainer = self._trainer
        module = trainer.lightning_module
        fits = FIT_SHRINKING.fits(epoch_loop=trainer.fit_loop.epoch_loop, LightningModule=module)
        return {
            _OTHER_LOADER: trainer.train_dataloader is not self._adopted_loader,
            _MANUAL: not module.automatic_optimization,
            _RELOADS: trainer.reload_dataloaders_every_n_epochs,
            _OTHER_VERSION: not fits,
        }

    def adopt_loader(self, process: Callable[[Any], Any], original: Any) -> Any:
        """Record the training loader's global batch, and return the loader to train on.

        In a job that has shrunk, that loader yields groups, with a batch for each rank that this
        one serves. ``process`` is the strategy's ``process_dataloader``, which this method wraps.
        """
        loader = process(original)
        if not self._can_divide_batches(loader):
            return loader  # ``list_obstacles`` reports any loader that we have not adopted
        batches = loader.batch_sampler
        if self._has_shrunk:
            loader = group_batches(loader, batches, self._make_shard, list_served_ranks())
        self._adopted_loader = loader
        self.global_batch = GlobalBatch(
            self._full_size, batches.batch_size, self._trainer.accumulate_grad_batches, len(loader)
        )
        return loader

    def _can_divide_batches(self, loader: Any) -> bool:
        return (
            type(loader) is DataLoader
            and not isinstance(loader.dataset, IterableDataset)
            and type(loader.batch_sampler) is BatchSampler
            and self._spans_all_ranks(loader.batch_sampler.sampler)
        )

    def _spans_all_ranks(self, sampler: Any) -> bool:
        ranks = self._trainer.world_size
        return type(sampler) is DistributedSampler and sampler.num_replicas == ranks

    def _make_shard(self, batches: BatchSampler, rank: int) -> BatchSampler:
        own: Any = batches.sampler
        batches.sampler = DistributedSampler(
            own.dataset, self._full_size, rank, own.shuffle, own.seed, own.drop_last
        )
        batches.sampler.set_epoch(own.epoch)
        return batches

    def split_group(self, fetched: tuple[Any, int, int]) -> tuple[Any, ...]:
        """Take a fetcher's (group, batch index, loader index), and return it with one batch."""
        if not self._has_shrunk:
            return fetched
        group, *indices = fetched
        self._other_batches = group[1:]
        return group[0], *indices

    def _backward(
        self, backward: Callable[..., Any], loss: torch.Tensor, *args: Any, **options: Any
    ) -> Any:
        """Wrap the strategy's ``backward``: add the gradients of the group's other batches.

        Lightning has cleared the gradients by now, and clips and applies them afterward.
        """
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop
        count = 1 + len(self._other_batches)
        result = backward(loss / count, *args, **options)
        with keep_running_statistics(trainer.lightning_module):
            for fetched in self._other_batches:
                batch = trainer.precision_plugin.convert_input(fetched)
                batch = trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
                batch = trainer.strategy.batch_to_device(batch, dataloader_idx=0)
                arguments = loop._build_kwargs(OrderedDict(), batch, loop.batch_idx)
                output: Any = loop.automatic_optimization._training_step(arguments)
                backward(output.closure_loss / count, *args, **options)
        return result
