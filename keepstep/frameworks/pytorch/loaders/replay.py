"""Resumes torch DataLoaders in the middle of an epoch, for trainers, accelerate and Fabric.

A DataLoader has no position that we could save. So we save the random generators as they were when
the epoch began. After a restart they give the same order again, and we skip the batches that were
used, if possible without loading them. We always load the last few, because trainers fetch ahead,
and because the last one shows whether the data is the same as before. That is the "replay".

A loader without sample indices goes through ``seeker``. ``LOADER`` is torchdata's
StatefulDataLoader. ``DISPATCHER`` is accelerate's loader in which rank 0 reads for all ranks.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from copy import deepcopy
from functools import partial
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from keepstep.dataloading.position import (
    ACCELERATE_LOADERS,
    DISPATCHER,
    LOADER,
    LoaderPosition,
    divert_method,
    has_length,
)
from keepstep.frameworks.pytorch.device import CPU, get_torch_random_state, set_torch_random_state
from keepstep.frameworks.pytorch.loaders.seeker import (
    LoaderSeeker,
    SeekAnchor,
    copy_dataset_state,
    find_persistent_dataset,
    has_position,
)
from keepstep.frameworks.pytorch.loaders.worker_randomness import WorkerStarts, WorkerStates
from keepstep.older_data import trainer_states
from keepstep.patches.patch import LibraryPatch, limit_to_thread
from keepstep.patches.pytorch import (
    FABRIC_PARTS,
    PREPARED_LOADER,
    SKIP_BATCHES,
    STATEFUL_LOADER,
    WORKER_SEEDS,
)
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.parts import (
    get_part_state,
    get_random_state,
    is_generator,
    restore_part,
    set_random_state,
)
from keepstep.state.tree import StateError

# A restart loads this many used batches again: one to start the loader, one that fetches ahead,
# and the last one that was used.
RELOADED_BATCHES = 3
SAMPLED_VALUES = 32  # values of each tensor that stand for a batch
# Attributes that may lead to random generators.
GENERATOR_HOLDERS = (
    "base_dataloader",
    "batch_sampler",
    "sampler",
    "_sampler",
    "dataset",
    "collate_fn",
    "data_collator",
)
BATCH_DIFFERS_WARNING = (
    "Batch {number} of epoch {epoch} differs from before the restart. "
    "Training continues, but not bit for bit. "
    "Set the random seed before you build or split the dataset, "
    "and keep no other changing state in the dataset, its sampler or its collator. "
    "Draw from the global random generators. If a stream's workers do, make them not persistent"
)
LENGTH_DIFFERS_WARNING = (
    "Batch {number} of epoch {epoch} differs from before the restart, because the dataset has "
    "{now} samples instead of {before}. This epoch may repeat some samples and miss others. "
    "Keep the data unchanged while the job runs, or give the script a fixed list of files"
)


class DataPosition:
    """The position in the training data, as a part for ``run.restore``.

    ``taken`` counts the batches that training has taken in this epoch.
    """

    def __init__(
        self,
        warn: Callable[[str, str], None],
        device: torch.device | None,
        replaying: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self.taken = 0
        self.loaded_state: dict[str, Any] = {}  # until ``batches`` applies it to the loaders
        self.skipped = 0  # batches that the sampler leaves out in this epoch
        self.worker_states = WorkerStates()
        self._worker_starts = WorkerStarts()
        self._loader_ids: set[int] = set()  # of the training loaders, without accelerate's wrappers
        self._warn = warn
        self._device = device or CPU
        self._replaying = replaying
        self._generators: dict[str, Any] = {}  # those that the loaders hold, by path
        # Three random states: before the epoch, and before each of its last two batches.
        self._rng_states: list[Any] = []
        self.last_batch_sample: list[torch.Tensor] = []
        self.sample_count = 0  # in the datasets, when the epoch began; 0 for streams
        self._seeker = LoaderSeeker()
        self._persistent_dataset: Any = None  # see ``find_persistent_dataset``
        self._dataset_state_at_epoch_start: Any = None
        self._loader_batches_per_batch = 1  # more if accelerate joins batches for all ranks

    def batches(self, source: Iterable[Any], loaders: Sequence[Any], epoch: int) -> Iterator[Any]:
        """Yield the rest of an epoch from ``source``, which reads ``loaders``.

        The caller must set ``taken`` to 0 once the epoch has ended.
        """
        self.restore_generators(loaders)
        loaded = self.loaded_state
        self.loaded_state = {}
        self._loader_ids = {id(getattr(loader, "base_dataloader", loader)) for loader in loaders}
        self.sample_count = sum(map(_count_samples, loaders))
        resumes_midway = self.taken and self._rng_states
        if not resumes_midway:
            # A new epoch begins. No batch has been read, so all three random states are equal.
            self._rng_states = [self._get_rng_state()] * 3
            self._seeker = LoaderSeeker()
        self._track_persistent_dataset(loaders[0], loaded.get("dataset"))

        numbered_batches = self._read_numbered_batches(source, loaders, epoch)
        if self.taken:  # a restart: get past the batches that training has used
            with self._replaying():
                self._replay(numbered_batches)
            if resumes_midway and loaded and loaded["checksum"] != self._checksum():
                now, before = self.sample_count, loaded.get("samples", self.sample_count)
                text = BATCH_DIFFERS_WARNING if now == before else LENGTH_DIFFERS_WARNING
                self._warn(
                    "data", text.format(number=self.taken, epoch=epoch, now=now, before=before)
                )
        before_batch = self._get_rng_state()
        for _, batch in numbered_batches:
            # A snapshot saves a checksum of this sample, which a replay compares.
            self.last_batch_sample = list(_sample_batch(batch))
            self.taken += 1
            # Keep the state before the epoch, and shift those before the last two batches.
            self._rng_states[1:] = [self._rng_states[2], before_batch]
            self._advance_anchor()  # drops the anchors that no snapshot needs
            self.worker_states.settle(self.taken - RELOADED_BATCHES)
            yield batch
            before_batch = self._get_rng_state()

    def restore_generators(self, loaders: Sequence[Any]) -> None:
        """Find the loaders' own generators, and give them their loaded states, only once."""
        self._generators = {
            path: generator
            for i, loader in enumerate(loaders)
            for path, generator in _find_generators(loader, str(i))
        }
        self._set_generators(self.loaded_state.pop("own", {}))

    def count_worker_starts(self) -> AbstractContextManager[Any]:
        """Return a context in which we count each start of persistent workers in this thread.

        After a restart, a start that is repeated there leaves the random generators alone.
        """

        def get_iterator(original: Any, loader: DataLoader[Any]) -> Any:
            if not loader.persistent_workers:
                return original(loader)
            kind = "training" if id(loader) in self._loader_ids else "other"
            return self._worker_starts.start(kind, original, loader)

        return _patched_loaders(WORKER_SEEDS, _get_iterator=limit_to_thread(get_iterator))

    def _track_persistent_dataset(self, loader: Any, loaded_state: Any) -> None:
        """At the start of an epoch, remember the dataset's state. After a restart, load it."""
        self._persistent_dataset = find_persistent_dataset(loader)
        if self._persistent_dataset is None:
            self._dataset_state_at_epoch_start = None
        elif loaded_state is None:
            self._dataset_state_at_epoch_start = copy_dataset_state(self._persistent_dataset)
        else:
            self._dataset_state_at_epoch_start = loaded_state
            self._persistent_dataset.load_state_dict(deepcopy(loaded_state))

    def _read_numbered_batches(
        self, source: Iterable[Any], loaders: Sequence[Any], epoch: int
    ) -> Iterator[tuple[int, Any]]:
        """Yield the batches that are not skipped, with their numbers in the epoch, from 1 on."""
        with self._skip_used_batches(loaders, epoch):
            numbered = enumerate(source, self.skipped + 1)
            # Read one batch inside the context, because some loaders only start then.
            first = list(islice(numbered, 1))
        if first:
            yield first.pop()  # ``pop``, so that the list does not keep the batch alive
            yield from numbered

    def _skip_used_batches(self, loaders: Sequence[Any], epoch: int) -> AbstractContextManager[Any]:
        """Return a context in which the loader starts without its used batches.

        Set ``skipped`` to their number, without the last few, which the replay needs. There are
        three cases:

        - With several loaders, or one of an unknown kind, we skip nothing. The replay reads all
          used batches.
        - If a sampler decides the batches, we wrap it to leave out the used indices. We also save
          the random states of the workers.
        - Otherwise the seeker skips them.
        """
        outer = loaders[0]  # it may be a wrapper from accelerate
        loader = outer.base_dataloader if _is_known_wrapper(outer) else outer
        can_skip = len(loaders) == 1 and _is_known_loader(loader)
        # An early ``state_dict``, as in ``accelerator.prepare``, has created an iterator without
        # us. Keep it only where it has shuffled the first epoch, because it prevents skipping.
        if can_skip and isinstance_by_name(loader, LOADER) and loader._initial_iter_for_state_dict:
            if epoch or not _has_indices(loader):
                loader.load_state_dict({})
            else:
                can_skip = False
        self.skipped = max(0, self.taken - RELOADED_BATCHES) if can_skip else 0
        can_skip_in_sampler = (
            can_skip and not isinstance_by_name(outer, DISPATCHER) and _has_indices(loader)
        )
        if not can_skip_in_sampler:
            return self._seek_or_read_ahead(outer, loader) if can_skip else nullcontext()

        sampler = _ResumingSampler(loader.batch_sampler, self, for_workers=loader.num_workers > 0)
        if not loader.num_workers:
            return SKIP_BATCHES.swap(loader, batch_sampler=sampler)
        self.worker_states.begin_pass(loader, is_new_epoch=not self.taken)
        self.skipped = self.worker_states.round_down(self.skipped)
        collator = self.worker_states.wrap_collator(loader.collate_fn)
        return SKIP_BATCHES.swap(loader, batch_sampler=sampler, collate_fn=collator)

    def _seek_or_read_ahead(
        self, outer: Any, loader: DataLoader[Any]
    ) -> AbstractContextManager[Any]:
        """Return a context in which ``loader`` starts through the seeker, which skips used batches.

        ``outer`` is accelerate's wrapper around the loader, or else the loader itself.
        """
        kept = 0  # the first batches of the epoch, which are needed although they were used
        if isinstance_by_name(outer, DISPATCHER):
            # Only rank 0 reads. It fills up the epoch's last batch with samples from the first one,
            # so it must read that first one again.
            if outer.state.process_index:
                return nullcontext()
            # Rank 0 either reads one batch for all ranks, or joins one batch for each rank.
            reads_one_batch_for_all = outer.split_batches or getattr(outer, "submesh_tp", None)
            self._loader_batches_per_batch = (
                1 if reads_one_batch_for_all else outer.state.num_processes
            )
            kept = self._loader_batches_per_batch
        # A seek would not restore the workers' copies of the collator's random generators.
        seeks = has_position(loader) and not (
            loader.num_workers and any(_find_generators(loader.collate_fn, ""))
        )
        skipped = self.skipped * self._loader_batches_per_batch
        seek = partial(self._seeker.batches, seeks=seeks, skipped=skipped, kept=kept)

        def iterate(original_iter: Any, instance: Any) -> Any:
            return seek(instance, original_iter) if instance is loader else original_iter(instance)

        # Python looks up ``__iter__`` on the class, so we wrap it there, for this loader only.
        defining_class = next(base for base in type(loader).__mro__ if "__iter__" in vars(base))
        return SKIP_BATCHES.wrap(defining_class, __iter__=iterate)

    def _advance_anchor(self) -> SeekAnchor | None:
        """Return the anchor to which a restart from here would seek, and forget earlier ones."""
        return self._seeker.advance(
            (self.taken - RELOADED_BATCHES) * self._loader_batches_per_batch
        )

    def _replay(self, numbered_batches: Iterator[tuple[int, Any]]) -> None:
        """Read and drop the used batches, with the random states that they had before the restart.

        ``_rng_states`` has three states: before the epoch, before the second to last used batch,
        and before the last one. Afterward, training continues with the random state that it has
        now.
        """
        current_rng_state = self._get_rng_state()
        self._set_rng_state(self._rng_states[0])  # so the epoch gets the same order
        for number, batch in numbered_batches:
            batches_left = self.taken - number
            if batches_left == 0:
                self.last_batch_sample = list(_sample_batch(batch))
                break
            if batches_left < RELOADED_BATCHES:  # the next batch is one of the last two
                self._set_rng_state(self._rng_states[-batches_left])
        self._set_rng_state(current_rng_state)

    def _get_rng_state(self) -> dict[str, Any]:
        """Return the states of the global generators, and under "own" those of the loaders."""
        return (
            get_random_state()
            | get_torch_random_state(self._device)
            | {"own": self._generator_states(), "worker_starts": self._worker_starts.state_dict()}
        )

    def _set_rng_state(self, rng_state: dict[str, Any]) -> None:
        set_random_state(rng_state)
        set_torch_random_state(self._device, rng_state)
        self._set_generators(rng_state["own"])
        self._worker_starts.load_state_dict(
            rng_state.get("worker_starts", trainer_states.WORKER_STARTS)
        )

    def _generator_states(self) -> dict[str, Any]:
        return {path: get_part_state(generator) for path, generator in self._generators.items()}

    def _set_generators(self, states: dict[str, Any]) -> None:
        for path in states.keys() & self._generators.keys():
            restore_part(self._generators[path], states[path])

    def _checksum(self) -> int:
        """Return a checksum of the sample of the last batch."""
        return zlib.crc32(repr([values.tolist() for values in self.last_batch_sample]).encode())

    def state_dict(self, has_ended: bool = False) -> dict[str, Any]:
        """Return the position for a snapshot.

        ``has_ended``: the epoch is over, although ``taken`` is not 0 yet.
        """
        taken = 0 if has_ended else self.taken
        counts = {"taken": taken, "worker_starts": self._worker_starts.state_dict()}
        if self.loaded_state:
            return {"own": self._generator_states()} | self.loaded_state | counts
        # Inside an epoch, a restart begins with the dataset as it was at the epoch's start.
        if taken or self._persistent_dataset is None:
            dataset_state = self._dataset_state_at_epoch_start
        else:  # between epochs, the next one starts from the current state
            dataset_state = copy_dataset_state(self._persistent_dataset)
        workers = self.worker_states
        return counts | {
            "workers": workers.settle(taken - RELOADED_BATCHES) if taken else workers.read_newest(),
            # The random states that a replay needs, and then the loaders' own generators now.
            "marks": list(self._rng_states),
            "own": self._generator_states(),
            "checksum": self._checksum(),
            "samples": self.sample_count,
            "anchor": self._advance_anchor(),
            "dataset": dataset_state,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take a saved position. The next call of ``batches`` applies it to the loaders."""
        self.loaded_state = dict(state)
        self.taken = state["taken"]
        self._rng_states = state["marks"]
        self.worker_states.restore(state.get("workers", {}))
        self._worker_starts.load_state_dict(
            state.get("worker_starts", trainer_states.WORKER_STARTS)
        )
        self._seeker = LoaderSeeker(state.get("anchor"))

    def forget_random_states(self) -> None:
        """Keep only the place in the epoch, of a loaded position that another rank has saved."""
        self.load_state_dict(self.loaded_state | {"marks": [], "workers": {}})


def _count_samples(loader: Any) -> int:
    """Return 0 for a stream, whose ``len`` may be a guess, or may read all of it."""
    dataset: Any = getattr(loader, "dataset", ())
    return len(dataset) if not isinstance(dataset, IterableDataset) and has_length(dataset) else 0


def _is_known_wrapper(loader: Any) -> bool:
    """Return whether it is a loader from accelerate that we can see through to its base loader.

    It must have accelerate's own ``__iter__``, and skip no batches by itself. ``fits`` checks that
    it has the internal attributes that we rely on, which another version of accelerate may lack.
    """
    if isinstance_by_name(loader, DISPATCHER) and not PREPARED_LOADER.fits(
        DataLoaderDispatcher=loader
    ):
        return False
    return (
        _iterates_as(loader, *ACCELERATE_LOADERS)
        and PREPARED_LOADER.fits(DataLoaderAdapter=loader)
        and not loader.skip_batches
    )


def _is_known_loader(loader: Any) -> bool:
    """Return whether it is a DataLoader that we know how to patch for skipping batches.

    It must have the ``__iter__`` of torch or torchdata. ``fits`` checks that it has the internal
    attributes that we rely on, which another version of the library may lack.
    """
    if isinstance_by_name(loader, LOADER) and not STATEFUL_LOADER.fits(StatefulDataLoader=loader):
        return False
    return _iterates_as(
        loader, "torch.utils.data.dataloader.DataLoader", LOADER
    ) and SKIP_BATCHES.fits(DataLoader=loader)


def _iterates_as(loader: Any, *class_names: str) -> bool:
    """Whether the loader has the ``__iter__`` of one of these classes."""
    named_bases = (
        base for base in type(loader).__mro__ if f"{base.__module__}.{base.__name__}" in class_names
    )
    return any(type(loader).__iter__ is vars(base)["__iter__"] for base in named_bases)


def _has_indices(loader: DataLoader[Any]) -> bool:
    """Whether the sampler alone decides what a batch holds."""
    # A StatefulDataLoader saves and restores its dataset's state, which may affect the batches.
    has_dataset_state = isinstance_by_name(loader, LOADER) and hasattr(loader.dataset, "state_dict")
    return (
        loader.batch_sampler is not None
        and not isinstance(loader.dataset, IterableDataset)
        and not has_dataset_state
    )


class _ResumingSampler:
    """Wraps a batch sampler, and leaves out the batches that ``position`` skips.

    ``for_workers``: each batch also gets a label for the worker process that loads it.
    """

    def __init__(self, sampler: Any, position: DataPosition, for_workers: bool) -> None:
        self._sampler = sampler
        self._position = position
        self._for_workers = for_workers

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sampler, name)

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        skipped = self._position.skipped
        batches = islice(self._sampler, skipped, None)
        if self._for_workers:
            return self._position.worker_states.label_indices(batches, skipped)
        return batches


@contextmanager
def _patched_loaders(patch: LibraryPatch, **wrappers: Any) -> Iterator[None]:
    """Wrap a method of DataLoader, and torchdata's version too."""
    stateful = getattr(sys.modules.get("torchdata.stateful_dataloader"), "StatefulDataLoader", None)
    with ExitStack() as undo:
        for kind in filter(None, (DataLoader, stateful)):
            undo.enter_context(patch.wrap(kind, **wrappers))
        yield


def suppress_loaders() -> AbstractContextManager[Any]:
    """Return a context in which all loaders yield nothing in this thread.

    A StatefulDataLoader also drops a state that it has loaded, because our position counts from the
    start of the epoch.
    """

    def iterate_nothing(original_iter: Any, loader: Any) -> Any:
        if isinstance_by_name(loader, LOADER):
            loader.next_iter_state = None
        return iter(())

    return _patched_loaders(SKIP_BATCHES, __iter__=limit_to_thread(iterate_nothing))


def _find_generators(
    owner: Any, path: str, visited: tuple[int, ...] = ()
) -> Iterator[tuple[str, Any]]:
    """Yield (path, generator) for the random generators of a loader, or of one of its members.

    The search follows the attributes in GENERATOR_HOLDERS. ``visited`` has the ids on the way here.
    """
    fields = getattr(owner, "__dict__", {})
    # A seeded collator of transformers would create its generator only at its first batch.
    has_uncreated_generator = (
        hasattr(type(owner), "create_rng")
        and fields.get("seed") is not None
        and "generator" in fields
        and fields["generator"] is None
    )
    if has_uncreated_generator:
        owner.create_rng()
    for name, value in fields.items():
        if is_generator(value):
            yield f"{path}.{name}", value
        elif name in GENERATOR_HOLDERS and id(value) not in visited:
            yield from _find_generators(value, f"{path}.{name}", (*visited, id(value)))


def _sample_batch(batch: Any) -> Iterator[torch.Tensor]:
    """Yield a few values of each dense tensor in a batch.

    They are copies, because training may change the batch.
    """
    if type(batch) is torch.Tensor and batch.layout is torch.strided and not batch.is_nested:
        stride = batch.numel() // SAMPLED_VALUES | 1  # an odd number
        yield batch.detach().flatten()[::stride].clone()
    elif isinstance(batch, Mapping | list | tuple):
        items = batch.values() if isinstance(batch, Mapping) else batch
        for item in islice(items, SAMPLED_VALUES):
            yield from _sample_batch(item)


class PreparedPosition(LoaderPosition):
    """The position in a loader from ``accelerator.prepare``.

    It takes over the loader's ``__iter__``, ``state_dict`` and ``load_state_dict``. A "native"
    state is one that accelerate has saved without KeepStep, and resumes from by itself.
    """

    def __init__(self, loader: Any, warn: Callable[[str], None], replay: DataPosition) -> None:
        self._check(loader)
        super().__init__(loader, warn)
        self._replay = replay
        # The newest batch ends its epoch, and the loader has not counted that yet.
        self._is_last_batch = False
        self._has_native_state = False  # this pass continues from a state of accelerate's own
        self._pass_count = 0
        self._has_left_pass = False  # the script has dropped the newest pass before its end
        divert_method(PREPARED_LOADER, loader, "__iter__", self._read_pass)
        vars(loader).update(state_dict=self._read_state, load_state_dict=self._load_state)

    def _check(self, loader: Any) -> None:
        if not PREPARED_LOADER.fits(DataLoaderAdapter=loader):
            raise StateError(
                "restore: KeepStep cannot follow a loader of this version of accelerate. "
                "Use 1.6 or newer, and the newest KeepStep"
            )

    def _find_replayed_loader(self) -> Any:
        return self._loader()

    def _has_no_batch_left(self) -> bool:
        return bool(self._loader().end_of_dataloader)

    def _read_epoch(self) -> int:
        """Return the epoch that the first pass after a restart would read."""
        # accelerate counts an epoch only when the loop asks for a batch after the last one.
        return int(self._loader().iteration + self._is_last_batch)

    def _set_epoch(self, epoch: int) -> None:
        self._loader().iteration = epoch

    def step_finished(self) -> None:
        # An evaluation may read only a few batches. Its next pass starts over, also after a
        # restart. A loop that is left to end the training makes no further step.
        if self._has_left_pass:
            self._close_pass()
        super().step_finished()

    def _close_pass(self) -> None:
        self._replay.taken = 0
        self._is_last_batch = False
        self._has_native_state = False
        self._has_left_pass = False
        self.end_pass()

    def is_between_epochs(self) -> bool:
        at_last_used = self._find_state_at_last_used()
        if at_last_used:
            return bool(at_last_used.get("taken") == 0)
        is_inside_epoch = self._replay.taken or self._has_native_state
        return self._is_last_batch or not is_inside_epoch

    def has_common_epoch_ends(self, world_size: int) -> bool:
        loader = self._loader()
        # A dispatcher reads on rank 0 and sends each batch to all ranks. accelerate splits a loader
        # with a length evenly by default.
        return world_size == 1 or isinstance_by_name(loader, DISPATCHER) or has_length(loader)

    def count_resumed_batches(self) -> int:
        return self._replay.taken if self._replay.loaded_state else 0

    def _read_pass(self, original_iter: Callable[[Any], Any], loader: Any) -> Iterator[Any]:
        """Yield one pass over the loader, from the restored position if there is one."""
        self._remember_state(self.handed_out, self._read_current_state())
        self.begin_fetch()
        # Unless this pass resumes, it begins a new epoch, even if the script left the last one
        # early.
        if not self._replay.loaded_state:
            self._replay.taken = 0
        self._is_last_batch = False
        self._has_left_pass = False
        self._pass_count += 1
        pass_number = self._pass_count
        batches = _iterate_lazily(original_iter, loader)
        if not self._has_native_state:
            loaders = [self._find_replayed_loader()]
            batches = self._replay.batches(batches, loaders, self._read_epoch())
        with self._replay.count_worker_starts():  # the first batch starts the workers
            first = iter(list(islice(batches, 1)))
        for batch in chain(first, batches):
            self._is_last_batch = self._has_no_batch_left()
            if self.may_lag:
                self._remember_state(self.handed_out + 1, self._read_current_state())
            self.hand_out(batch)
            try:
                yield batch
            except GeneratorExit:
                self._has_left_pass |= pass_number == self._pass_count
                raise
        self._close_pass()

    def _read_current_state(self) -> dict[str, Any]:
        """Return the state after the newest batch that the loader has handed out."""
        loader = self._loader()
        if self._has_native_state:
            return dict(type(loader).state_dict(loader))
        return self._replay.state_dict(self._is_last_batch) | {"epoch": self._read_epoch()}

    def _read_state(self) -> dict[str, Any]:
        return dict(self._find_state_at_last_used() or self._read_current_state())

    def _load_state(self, state: dict[str, Any]) -> None:
        """Load a state of ours, or a native one. The next pass resumes from it."""
        self._has_native_state = "taken" not in state
        self._is_last_batch = False
        if self._has_native_state:
            self._loader().base_dataloader.load_state_dict(state)
        else:
            self._replay.load_state_dict(state)
            self._set_epoch(state["epoch"])
            # Another loader may share a generator, and draw from it before this one starts.
            self._replay.restore_generators([self._find_replayed_loader()])


class FabricPosition(PreparedPosition):
    """The position in a loader from ``fabric.setup_dataloaders``, which does not fetch ahead."""

    def _check(self, loader: Any) -> None:
        FABRIC_PARTS.check(_FabricDataLoader=loader)

    def _find_replayed_loader(self) -> Any:
        return self._loader()._dataloader

    def _has_no_batch_left(self) -> bool:
        loader = self._loader()
        has_known_end = _count_samples(loader) > 0 and has_length(loader)
        return has_known_end and self._replay.taken == len(loader)

    def _read_epoch(self) -> int:
        # Fabric counts an epoch at its start.
        has_begun = self._replay.taken > 0 and not self._replay.loaded_state
        return int(self._loader()._num_iter_calls - (has_begun and not self._is_last_batch))

    def _set_epoch(self, epoch: int) -> None:
        self._loader()._num_iter_calls = epoch


def _iterate_lazily(original_iter: Callable[[Any], Any], loader: Any) -> Iterator[Any]:
    """Start the loader only at its first batch, when a replay has set the random generators."""
    yield from original_iter(loader)
