"""Patches that follow the position in the training data: DataLoader, torchdata, accelerate and
datasets.
"""

from __future__ import annotations

from keepstep.patches.patch import LibraryPatch

SKIP_BATCHES = LibraryPatch(
    "torch.skip_batches",
    "start a DataLoader in the middle of an epoch",
    {"DataLoader": "__iter__ _iterator batch_sampler dataset collate_fn worker_init_fn"},
)
WORKER_SEEDS = LibraryPatch(
    "torch.worker_seeds",
    "keep persistent loader workers from drawing their seed again after a restart",
    {"DataLoader": "_get_iterator"},
)
STATEFUL_LOADER = LibraryPatch(
    "torchdata.position",
    "follow the position of a StatefulDataLoader",
    {
        "StatefulDataLoader": (
            "_get_iterator _iterator _initial_iter_for_state_dict next_iter_state"
        ),
        "iterator": "__next__ _num_yielded",
    },
)
PREPARED_LOADER = LibraryPatch(
    "accelerate.position",
    "follow the position of a loader from accelerator.prepare",
    {
        "DataLoaderAdapter": "base_dataloader skip_batches iteration end_of_dataloader",
        "DataLoaderDispatcher": "split_batches state.num_processes state.process_index",
    },
)
STREAM_POSITION = LibraryPatch(
    "datasets.position",
    "seek in a streaming dataset",
    {
        "IterableDataset": (
            "state_dict _ex_iterable _starting_state_dict _prepare_ex_iterable_for_iteration"
        )
    },
)
STREAM_SHUFFLE = LibraryPatch(
    "datasets.shuffle",
    "seek in the shuffle of a streaming dataset",
    {
        "BufferShuffledExamplesIterable": """ex_iterable buffer_size generator shift_rngs
            shuffle_data_sources shard_data_sources iter_arrow _init_state_dict _state_dict"""
    },
)
CACHE_NAMES = LibraryPatch(
    "datasets.cache_names",
    "give each forked rank its own names for cache files",
    {"datasets/fingerprint.py": "fingerprint_rng"},
)
