"""Gives a Hugging Face Trainer on fewer nodes the steps of the full job.

See ``keepstep.integrations.trainers.resizing``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any

import torch
from accelerate.data_loader import BatchSamplerShard, DataLoaderShard, SeedableRandomSampler
from torch.utils.data import BatchSampler, DataLoader, SequentialSampler

from keepstep.frameworks.pytorch.loaders.batches_loader import group_batches
from keepstep.integrations.trainers.entry import TrainerPatches
from keepstep.integrations.trainers.resizing import (
    GlobalBatch,
    SizeObstacle,
    has_shrunk,
    keep_running_statistics,
    list_served_ranks,
)
from keepstep.patches.trainers import COUNT_TOKENS, TRAINER_SHRINKING
from keepstep.protocol.rank_config import read_environment

if TYPE_CHECKING:
    from transformers import Trainer, TrainingArguments

_OTHER_LOADER = SizeObstacle(
    "KeepStep can divide only the Trainer's default batches among fewer ranks",
    "Use a dataset with a length, the default sampler, and the default accelerator_config",
)
_MESH = SizeObstacle("parallelism_config fits only one number of ranks", "Use DDP or FSDP 2")
_UNCOUNTED_TOKENS = SizeObstacle(
    "This version of transformers would count too few tokens on fewer ranks",
    "Upgrade it, or turn include_num_input_tokens_seen off",
)


class TrainerShrinking:
    """Follows one call of ``Trainer.train``, and changes it only if the job has shrunk.

    Create it before the ``TrainerLoop``, which must see the loop's own batches. Its private methods
    wrap those of the trainer, and get the original as their first argument.
    """

    framework = "transformers"

    def __init__(self, trainer: Trainer, patches: TrainerPatches) -> None:
        self.global_batch: GlobalBatch | None = None  # None: we cannot divide the loader's batches
        self._trainer = trainer
        self._patches = patches
        self._full_size = read_environment().full_world_size
        # The groups of the current window. Each has a (batch, number of items) for each rank.
        self._groups: deque[tuple[tuple[Any, Any], ...]] = deque()
        if read_environment().node_counts:
            patches.wrap(TRAINER_SHRINKING, trainer, set_initial_training_values=self._adopt_loader)
        if has_shrunk():
            patches.wrap(
                TRAINER_SHRINKING,
                trainer,
                get_batch_samples=self._fetch_window,
                training_step=self._train,
            )

    def list_obstacles(self) -> dict[SizeObstacle, object]:
        trainer = self._trainer
        counts_tokens = trainer.args.include_num_input_tokens_seen not in (False, "no")
        return {
            _MESH: getattr(trainer.accelerator, "parallelism_config", None),
            _OTHER_LOADER: self.global_batch is None,
            _UNCOUNTED_TOKENS: counts_tokens and not hasattr(trainer, COUNT_TOKENS),
        }

    def _adopt_loader(
        self, plan: Callable[..., Any], args: TrainingArguments, dataloader: Any, *more: Any
    ) -> Any:
        """Wrap ``set_initial_training_values``, which derives the schedule from the loader."""
        batch_sampler = self._find_default_sampler(dataloader)
        if batch_sampler is None:
            return plan(args, dataloader, *more)
        if has_shrunk():
            grouped = group_batches(
                dataloader.base_dataloader,
                batch_sampler,
                lambda batches, rank: BatchSamplerShard(batches, self._full_size, rank),
                list_served_ranks(),
            )
            self._patches.enter_context(
                TRAINER_SHRINKING.replace(dataloader, base_dataloader=grouped)
            )
        self.global_batch = GlobalBatch(
            self._full_size,
            batch_sampler.batch_size,
            args.gradient_accumulation_steps,
            len(dataloader),
        )
        return plan(args, dataloader, *more)

    def _find_default_sampler(self, loader: Any) -> BatchSampler | None:
        """Return the batches of all ranks, if only the seed and the epoch decide their order."""
        if type(loader) is not DataLoaderShard or type(loader.base_dataloader) is not DataLoader:
            return None
        accelerator = self._trainer.accelerator
        batches = loader.batch_sampler
        if type(batches) is BatchSamplerShard:  # accelerate adds none for a single rank
            batches = batches.batch_sampler
        is_default = (
            type(batches) is BatchSampler
            and type(batches.sampler) in (SeedableRandomSampler, SequentialSampler)
            and accelerator.even_batches
            and not accelerator.split_batches
        )
        return batches if is_default else None

    def _fetch_window(
        self, fetch: Callable[..., Any], groups: Iterator[Any], count: int, *args: Any, **more: Any
    ) -> tuple[list[Any], Any]:
        """Wrap ``get_batch_samples``: fetch each served rank's window, and return the first."""
        batches_by_rank = zip(*islice(groups, count), strict=True)
        windows = [fetch(iter(batches), count, *args, **more) for batches in batches_by_rank]
        if not windows:
            return [], None
        # Each call has summed the items over the ranks that run. The full job sums over all.
        if self._trainer.args.average_tokens_across_devices and windows[0][1] is not None:
            total = sum(items for _, items in windows)
            windows = [(batches, total) for batches, _ in windows]
        passes_by_rank = [[(batch, items) for batch in batches] for batches, items in windows]
        self._groups = deque(zip(*passes_by_rank, strict=True))
        first_window: tuple[list[Any], Any] = windows[0]
        return first_window

    def _train(self, train: Callable[..., torch.Tensor], model: Any, *_: Any) -> torch.Tensor:
        """Wrap ``training_step``: train on the next group, and return its mean loss.

        Each loss is computed as in the full job, so it does not matter how the script normalizes.
        """
        trainer = self._trainer
        group = self._groups.popleft()

        def average(backward: Callable[..., None], loss: torch.Tensor, **options: Any) -> None:
            backward(loss / len(group), **options)

        with (
            TRAINER_SHRINKING.wrap(trainer.accelerator, backward=average),
            # A loss that is divided by the items of all ranks is multiplied by this number.
            TRAINER_SHRINKING.replace(type(trainer.accelerator), num_processes=self._full_size),
        ):
            losses = [train(model, *group[0])]
            with keep_running_statistics(model):
                losses += [train(model, batch, items) for batch, items in group[1:]]
        for batch, _items in group[1:]:  # the loop counts only the first
            trainer.current_flos += float(trainer.floating_point_ops(batch))
            if hasattr(trainer, COUNT_TOKENS):
                getattr(trainer, COUNT_TOKENS)(batch)
        return torch.stack(losses).mean(dim=0)
