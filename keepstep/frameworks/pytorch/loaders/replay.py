"""Resumes ordinary torch DataLoaders in the middle of an epoch, for the integrations with Lightning
and transformers.

A DataLoader has no position that we could save. So we save the random generators as they were when
the epoch began. After a restart they give the same order again, and we skip the batches that were
used, if possible without loading them. We always load the last few, because trainers fetch ahead,
and because the last one shows whether the data is the same as before. For streams, see ``seeker``.
"""

from __future__ import annotations

import random
import sys
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from copy import deepcopy
from functools import partial
from itertools import islice
from typing import Any, Protocol

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from keepstep.dataloading.sample_order import check_order
from keepstep.dataloading.sources import DISPATCHER, LOADER, PREPARED
from keepstep.frameworks.pytorch.device import CPU, device_random_state, set_device_random_state
from keepstep.frameworks.pytorch.loaders.seeker import (
    LoaderSeeker,
    SeekAnchor,
    copy_dataset_state,
    find_persistent_dataset,
    has_position,
)
from keepstep.patches.data import PREPARED_LOADER, SKIP_BATCHES, STATEFUL_LOADER, WORKER_SEEDS
from keepstep.patches.patch import LibraryPatch, limit_to_thread
from keepstep.reasons import EventReason
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.model_files import SOURCES
from keepstep.state.parts import (
    get_part_state,
    get_random_state,
    is_generator,
    restore_part,
    set_random_state,
)
from keepstep.state.pickle_guard import restrict_pickle

# Batches: one to start the loader, one that fetches ahead, and the last one that was used.
RELOADED = 3
SAMPLED = 32  # values of each tensor that stand for a batch
# Attributes that may lead to random generators.
HOLDERS = (
    "base_dataloader",
    "batch_sampler",
    "sampler",
    "_sampler",
    "dataset",
    "collate_fn",
    "data_collator",
)
DIFFERS = (
    "Batch {number} of epoch {epoch} differs from before the restart. "
    "Training continues, but not bit for bit. "
    "Set the random seed before you build or split the dataset, "
    "and keep no other changing state in the dataset or its sampler"
)
UNKNOWN = (
    "The training data is a {kind}. "
    "A restart reads the epoch again, but loses any state of this object. Use a torch DataLoader"
)


class RunContext(Protocol):
    """The members of ``Run`` that a loader's position needs."""

    rank: int
    device: Any
    _session: Any

    def phase(self, name: str) -> AbstractContextManager[None]: ...


class DataPosition:
    """The position in the training data, as a part for ``run.restore``.

    ``taken`` counts the batches of this epoch.
    """

    def __init__(self, run: RunContext, checks_order: bool = True) -> None:
        self._checks_order = checks_order
        self.taken = 0
        self.skipped = 0  # batches that the sampler leaves out in this epoch
        self.seed: list[int] = []  # for this epoch's batches in worker processes
        self._run = run
        self._generators: dict[str, Any] = {}
        self._restored: dict[str, Any] = {}  # state of the generators, until we know the loaders
        # Random state before the epoch, and before each of its last two batches.
        self._marks: list[Any] = []
        self._sample: list[torch.Tensor] = []  # of the last batch
        self._expected: int | None = None
        self._seeker = LoaderSeeker()
        self._dataset: Any = None  # see ``find_persistent_dataset``
        self._began_with: Any = None  # its state before this epoch
        self._is_imported = False  # the restored state, until the dataset has loaded it
        self._joined = 1  # batches of the loader in one batch of training

    def batches(self, source: Iterable[Any], loaders: Sequence[Any], epoch: int) -> Iterator[Any]:
        """Yield the rest of an epoch from ``source``, which reads ``loaders``.

        Set ``taken`` to 0 once the epoch has ended.
        """
        self._warn_about_unknown(loaders)
        self._generators = {
            path: found
            for i, loader in enumerate(loaders)
            for path, found in _generators(loader, str(i))
        }
        self._set_generators(self._restored)
        self._restored, self.seed = {}, [torch.initial_seed(), self._run.rank, epoch]
        if not (self.taken and self._marks):
            self._marks, self._expected, self._seeker = [self._mark()] * 3, None, LoaderSeeker()
        self._follow_dataset(find_persistent_dataset(loaders[0]))
        iterator = self._read(source, loaders)
        if self.taken:
            with self._run.phase("restore"):
                self._replay(iterator, epoch)
        mark = self._mark()
        for _, batch in iterator:
            self.taken, self._marks[1:], self._sample = (
                self.taken + 1,
                [self._marks[2], mark],
                list(_sample(batch)),
            )
            self._anchor()  # drops those that no snapshot needs
            yield batch
            mark = self._mark()

    def _warn_about_unknown(self, loaders: Sequence[Any]) -> None:
        for number, loader in enumerate(loaders, 1):
            kind = type(loader).__name__
            if not isinstance(loader, DataLoader):
                self._run._session.warn(
                    EventReason.STATE_NOT_SAVED, kind, UNKNOWN.format(kind=kind)
                )
            elif self._checks_order and (
                warning := check_order(getattr(loader, "base_dataloader", loader))
            ):
                text = warning.format(
                    name="the training loader" if len(loaders) == 1 else f"training loader {number}"
                )
                self._run._session.warn(EventReason.STATE_NOT_SAVED, text, text)

    def _follow_dataset(self, dataset: Any) -> None:
        # After a restart.
        if dataset is not None and self._dataset is None and self._began_with is not None:
            with restrict_pickle(self._is_imported):
                dataset.load_state_dict(deepcopy(self._began_with))
        else:
            self._began_with = None if dataset is None else copy_dataset_state(dataset)
        self._dataset = dataset
        self._is_imported = False

    def _read(self, source: Iterable[Any], loaders: Sequence[Any]) -> Iterator[tuple[int, Any]]:
        """Yield batches with their numbers, counted from 1."""
        known = _data_generators(loaders)
        with self._skipping(loaders):
            numbered = enumerate(source, self.skipped + 1)
            first = list(islice(numbered, 1))  # some loaders only start now
        for path in _data_generators(loaders) - known:
            warn_state_lost(
                self._run,
                f"the random generator {path}",
                "Create it in __init__, not at the first batch",
            )
        if first:
            yield first.pop()
            yield from numbered

    def _skipping(self, loaders: Sequence[Any]) -> AbstractContextManager[Any]:
        """Make a single loader of a known kind leave out used batches, if it starts in this
        context.

        Other loaders have to read them.
        """
        outer = loaders[0]
        loader = outer.base_dataloader if _is_known_wrapper(outer) else outer
        known = len(loaders) == 1 and _is_known_loader(loader)
        self.skipped = max(0, self.taken - RELOADED) if known else 0
        # That iterator began without us.
        if known and isinstance_by_name(loader, LOADER) and loader._initial_iter_for_state_dict:
            loader.load_state_dict({})
        if not known or isinstance_by_name(outer, DISPATCHER) or not _has_indices(loader):
            if any(getattr(each, "persistent_workers", False) for each in loaders):
                warn_state_lost(
                    self._run,
                    "the random state of persistent loader workers",
                    "Turn off persistent workers if they use it",
                )
            return self._seeking(outer, loader) if known else nullcontext()
        for path in _data_generators(loaders) if loader.num_workers else ():
            warn_state_lost(
                self._run,
                f"each loader worker's copy of {path}",
                "If batches draw from it, use the global random generators instead",
            )
        return SKIP_BATCHES.swap(
            loader,
            batch_sampler=_ResumingSampler(loader.batch_sampler, self, loader.num_workers > 0),
        )

    def _seeking(self, outer: Any, loader: Any) -> AbstractContextManager[Any]:
        kept = 0
        # Rank 0 reads for all ranks, and fills up the epoch's last batch from the first one.
        if isinstance_by_name(outer, DISPATCHER):
            if outer.state.process_index:
                return nullcontext()
            kept = self._joined = (
                1
                if outer.split_batches or getattr(outer, "submesh_tp", None)
                else outer.state.num_processes
            )
        seeks = has_position(loader) and not (
            loader.num_workers and any(_generators(loader.collate_fn, ""))
        )
        batches = partial(
            self._seeker.batches, seeks=seeks, skipped=self.skipped * self._joined, kept=kept
        )
        kind = next(kind for kind in type(loader).__mro__ if "__iter__" in vars(kind))
        return SKIP_BATCHES.wrap(
            kind,
            __iter__=lambda start, each: batches(each, start) if each is loader else start(each),
        )

    def _anchor(self) -> SeekAnchor | None:
        return self._seeker.advance((self.taken - RELOADED) * self._joined)

    def _replay(self, iterator: Iterator[tuple[int, Any]], epoch: int) -> None:
        now = self._mark()
        self._rewind(self._marks[0])
        for number, batch in iterator:
            if number == self.taken:
                self._sample = list(_sample(batch))
                break
            if self.taken - number < RELOADED:
                self._rewind(self._marks[number - self.taken])
        self._rewind(now)
        if self._expected not in (None, self._checksum()):
            self._run._session.warn(
                EventReason.STATE_NOT_SAVED, "data", DIFFERS.format(number=self.taken, epoch=epoch)
            )

    def _mark(self) -> dict[str, Any]:
        return (
            get_random_state()
            | {"torch": torch.get_rng_state(), "own": self._generator_states()}
            | device_random_state(self._run.device or CPU)
        )

    def _rewind(self, mark: dict[str, Any]) -> None:
        set_random_state(mark)
        torch.set_rng_state(mark["torch"])
        set_device_random_state(self._run.device or CPU, mark)
        self._set_generators(mark["own"])

    def _generator_states(self) -> dict[str, Any]:
        return {path: get_part_state(generator) for path, generator in self._generators.items()}

    def _set_generators(self, states: dict[str, Any]) -> None:
        for path in states.keys() & self._generators.keys():
            restore_part(self._generators[path], states[path])

    def _checksum(self) -> int:
        return zlib.crc32(repr([values.tolist() for values in self._sample]).encode())

    def state_dict(self, has_ended: bool = False) -> dict[str, Any]:
        """Return the position for a snapshot.

        ``has_ended``: the epoch is over, although ``taken`` is not 0 yet.
        """
        taken = 0 if has_ended else self.taken
        stream = {
            "anchor": self._anchor(),
            "dataset": self._began_with
            if taken or self._dataset is None
            else copy_dataset_state(self._dataset),
        }
        own = self._restored or self._generator_states()
        return (
            {"taken": taken, "marks": list(self._marks), "own": own, "checksum": self._checksum()}
            | stream
            | self.import_mark()
        )

    def import_mark(self) -> dict[str, bool]:
        """Return an addition to imported state that is saved again unused.

        A restart would otherwise trust it as the job's own.
        """
        return {"imported": True} if self._is_imported else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.taken, self._marks, self._restored, self._expected = (
            state["taken"],
            state["marks"],
            state["own"],
            state["checksum"],
        )
        self._is_imported = SOURCES.is_imported or "imported" in state
        self._seeker, self._dataset, self._began_with = (
            LoaderSeeker(state.get("anchor"), self._is_imported),
            None,
            state.get("dataset"),
        )


def _is_known_wrapper(loader: Any) -> bool:
    if isinstance_by_name(loader, DISPATCHER) and not PREPARED_LOADER.fits(
        DataLoaderDispatcher=loader
    ):
        return False
    return (
        _iterates_as(loader, *PREPARED)
        and PREPARED_LOADER.fits(DataLoaderAdapter=loader)
        and not loader.skip_batches
    )


def _is_known_loader(loader: Any) -> bool:
    if isinstance_by_name(loader, LOADER) and not STATEFUL_LOADER.fits(StatefulDataLoader=loader):
        return False
    return _iterates_as(
        loader, "torch.utils.data.dataloader.DataLoader", LOADER
    ) and SKIP_BATCHES.fits(DataLoader=loader)


def _iterates_as(loader: Any, *names: str) -> bool:
    """Whether the loader has the ``__iter__`` of one of these classes."""
    kinds = (kind for kind in type(loader).__mro__ if f"{kind.__module__}.{kind.__name__}" in names)
    return any(type(loader).__iter__ is vars(kind)["__iter__"] for kind in kinds)


def _has_indices(loader: Any) -> bool:
    """Whether the sampler alone decides what a batch holds."""
    has_state = isinstance_by_name(loader, LOADER) and hasattr(loader.dataset, "state_dict")
    return (
        loader.batch_sampler is not None
        and not isinstance(loader.dataset, IterableDataset)
        and not has_state
    )


class _ResumingSampler:
    """A batch sampler that starts at the position."""

    def __init__(self, sampler: Any, position: DataPosition, for_workers: bool) -> None:
        self._sampler = sampler
        self._position = position
        self._for_workers = for_workers

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sampler, name)

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        return (
            self._seeded()
            if self._for_workers
            else islice(self._sampler, self._position.skipped, None)
        )

    def _seeded(self) -> Iterator[_SeededIndices]:
        """Start the sampler only at the first batch, because torch calls ``iter`` twice for new
        workers and once for reused ones.
        """
        for number, indices in islice(enumerate(self._sampler), self._position.skipped, None):
            yield _SeededIndices(indices, [*self._position.seed, number])


class _SeededIndices:
    """Sample indices that seed the worker process which unpickles them.

    So a batch does not depend on those that we skip.
    """

    def __init__(self, indices: Any, seed: list[int]) -> None:
        self._arguments = indices, seed

    def __reduce__(self) -> tuple[Any, ...]:
        return _seed_worker, self._arguments


def _seed_worker(indices: Any, seed: list[int]) -> Any:
    seeds = np.random.SeedSequence(seed).generate_state(3).tolist()
    for set_seed, number in zip(
        (random.seed, np.random.seed, torch.default_generator.manual_seed), seeds, strict=True
    ):
        set_seed(number)
    return indices


@contextmanager
def _patched_loaders(patch: LibraryPatch, **wrappers: Any) -> Iterator[None]:
    """Wrap a method of DataLoader, and torchdata's version too."""
    stateful = getattr(sys.modules.get("torchdata.stateful_dataloader"), "StatefulDataLoader", None)
    with ExitStack() as undo:
        for kind in filter(None, (DataLoader, stateful)):
            undo.enter_context(patch.wrap(kind, **wrappers))
        yield


def suppress_loaders() -> AbstractContextManager[Any]:
    """Make loaders yield nothing, and drop a state that they have loaded: our position counts from
    the start of the epoch.
    """

    def idle(start: Any, loader: Any) -> Any:
        if isinstance_by_name(loader, LOADER):
            loader.next_iter_state = None
        return iter(())

    return _patched_loaders(SKIP_BATCHES, __iter__=limit_to_thread(idle))


def isolate_worker_seeds() -> AbstractContextManager[Any]:
    """Give loaders with persistent workers their own generator.

    They draw one seed per process, so a restart would draw one too many.
    """

    def get_iterator(start: Any, loader: Any) -> Any:
        if not loader.persistent_workers:
            return start(loader)
        generator = torch.Generator().manual_seed(
            (loader.generator or torch.default_generator).initial_seed()
        )
        with WORKER_SEEDS.swap(loader, generator=generator):
            return start(loader)

    return _patched_loaders(WORKER_SEEDS, _get_iterator=limit_to_thread(get_iterator))


def warn_state_lost(run: RunContext, lost: str, remedy: str) -> None:
    run._session.warn(
        EventReason.STATE_NOT_SAVED,
        lost,
        f"A restart loses {lost}, so training may not resume bit for bit. {remedy}",
    )


def _data_generators(loaders: Sequence[Any]) -> set[str]:
    """Return the paths of the random generators in datasets and collators."""
    return {
        path
        for loader in loaders
        for name in ("dataset", "collate_fn")
        for path, _ in _generators(getattr(loader, name, None), name)
    }


def _generators(owner: Any, path: str, visited: tuple[int, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yield the random generators that a loader, its samplers, its dataset and its
    collator hold.
    """
    fields = getattr(owner, "__dict__", {})
    if (
        hasattr(type(owner), "create_rng")
        and fields.get("seed") is not None
        and fields.get("generator", False) is None
    ):
        owner.create_rng()  # the collators of transformers would wait for their first batch
    for name, value in fields.items():
        if is_generator(value):
            yield f"{path}.{name}", value
        elif name in HOLDERS and id(value) not in visited:
            yield from _generators(value, f"{path}.{name}", (*visited, id(value)))


def _sample(batch: Any) -> Iterator[torch.Tensor]:
    """Yield a few values of each tensor in a batch.

    They are copies, because training may change the batch.
    """
    if type(batch) is torch.Tensor and batch.layout is torch.strided and not batch.is_nested:
        yield batch.detach().flatten()[:: batch.numel() // SAMPLED | 1].clone()
    elif isinstance(batch, Mapping | list | tuple):
        for item in islice(batch.values() if isinstance(batch, Mapping) else batch, SAMPLED):
            yield from _sample(item)
