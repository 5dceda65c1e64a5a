"""Decides whether a restart gets the order of a torch DataLoader back.

An order is safe only if we know how to restore it, or if the script has marked its source with
``keepstep.data.mark_repeatable``. ``LOADER`` is torchdata's StatefulDataLoader, and ``STREAM`` is a
streaming dataset of Hugging Face ``datasets``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from keepstep.state.arrays import isinstance_by_name

if TYPE_CHECKING:
    from torch.utils.data import DataLoader

REPEATABLE_ATTRIBUTE = "keepstep_repeatable"  # attribute; see ``keepstep.data.mark_repeatable``
STREAM = "datasets.iterable_dataset.IterableDataset"
LOADER = "torchdata.stateful_dataloader.stateful_dataloader.StatefulDataLoader"
_ORDER_LOST = (
    "KeepStep cannot restore the order of {name}, so a restart may skip or repeat samples. "
)
_OR_MARK = "If it gives the same order after a restart, pass it to keepstep.data.mark_repeatable"
_DATASET_ADVICE = (
    "Its dataset ({kind}) has no saved position. "
    "Use a dataset with indices, a stream of `datasets`, "
    f"or a dataset with state_dict and load_state_dict in a StatefulDataLoader. {_OR_MARK}"
)
_SAMPLER_ADVICE = (
    "Its sampler ({kind}) has no saved state. "
    "Use shuffle=True, a DistributedSampler, or a sampler with state_dict and load_state_dict. "
    f"{_OR_MARK}"
)
_UNORDERED_ADVICE = "Its workers may overtake each other. Remove in_order=False"
_FIXED_ORDERS = (
    "torch.utils.data.SequentialSampler",
    "builtins.list",
    "builtins.tuple",
    "builtins.range",
    "numpy.ndarray",
)


def check_order(loader: DataLoader[Any], state: Any = None) -> str | None:
    """Return a warning with the placeholder {name}, or None if the order is safe.

    ``state`` is the ``state_dict`` with which the loader resumes. None: its sampler runs again,
    with the same random numbers.
    """
    dataset: Any = loader.dataset
    if loader.num_workers > 1 and not getattr(loader, "in_order", True):
        return _ORDER_LOST + _UNORDERED_ADVICE
    if not isinstance_by_name(dataset, "torch.utils.data.IterableDataset"):
        # The dataset has indices, so the sampler decides the order.
        if state is None or _restores_sampler(loader, state):
            return None
        return _ORDER_LOST + _SAMPLER_ADVICE.format(kind=type(sampler_of(loader)).__name__)
    # A StatefulDataLoader saves the state of an iterable dataset, or that of its iterator.
    saves_dataset_state = isinstance_by_name(loader, LOADER) and hasattr(dataset, "state_dict")
    if saves_dataset_state or _has_entry(state, "dataset_iter_state"):
        return None
    if isinstance_by_name(dataset, "accelerate.data_loader.IterableDatasetShard"):
        dataset = dataset.dataset
    # KeepStep gives such a stream a position itself.
    if isinstance_by_name(dataset, STREAM) or hasattr(dataset, REPEATABLE_ATTRIBUTE):
        return None
    return _ORDER_LOST + _DATASET_ADVICE.format(kind=type(dataset).__name__)


def sampler_of(loader: DataLoader[Any]) -> Any:
    """Return the sampler that decides the order."""
    return (
        loader.sampler
        if loader.batch_sampler is None
        else getattr(loader.batch_sampler, "sampler", loader.batch_sampler)
    )


def _restores_sampler(loader: DataLoader[Any], state: Any) -> bool:
    """Return whether the loader's sampler repeats its order after ``state`` is loaded."""
    sampler = sampler_of(loader)
    if (
        isinstance_by_name(sampler, *_FIXED_ORDERS)
        or hasattr(sampler, REPEATABLE_ATTRIBUTE)
        or hasattr(sampler, "set_epoch")  # we restore that epoch
    ):
        return True
    # Any other sampler needs a saved state. With batches, torchdata may keep that in the loader's
    # ``state``, under one of the two keys below.
    if loader.batch_sampler is None:
        return hasattr(sampler, "state_dict") or isinstance_by_name(
            sampler, "torchdata.stateful_dataloader.sampler.RandomSampler"
        )
    return (
        hasattr(loader.batch_sampler, "state_dict")
        or _has_entry(state, "sampler_state")
        or _has_entry(state, "sampler_iter_state")
    )


def _has_entry(state: Any, key: str) -> bool:
    """Return whether ``key`` has a value other than None anywhere in the nested dicts."""
    return isinstance(state, dict) and (
        state.get(key) is not None or any(_has_entry(item, key) for item in state.values())
    )
