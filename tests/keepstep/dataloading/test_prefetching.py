"""A restart after any step trains on the same batches as the undisturbed run, however they reach the loop. Or the job says otherwise."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

from keepstep.data import Batches, prefetch, set_prefetch_depth
from keepstep.frameworks.plain import PlainAdapter
from keepstep.protocol.notes import read_notes
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import Run
from keepstep.snapshot.formats.slots import list_snapshots
from tests.keepstep.dataloading.prefetchers import delayed, moved, threaded
from tests.keepstep.frameworks.torch_runs import torch_run

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
ROWS = torch.arange(28.0)  # seven batches of four
STEPS = 12
Wrap = Callable[[Any], Iterator[Any]]


@pytest.fixture(autouse=True)
def one_stage(alone: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Restarts from another line of the test would otherwise count as stages."""
    monkeypatch.setenv("KEEPSTEP_STAGE", "training")


def filled_first(batches: Any) -> Iterator[Any]:
    batches = iter(batches)
    line = deque(map(moved, itertools.islice(batches, 3)))
    while line:
        yield line.popleft()
        line.extend(map(moved, itertools.islice(batches, 1)))


def lined_up(batches: Any) -> Iterator[Any]:
    line: deque[Any] = deque()
    for batch in batches:
        line.append(batch * 1)
        if len(line) > 2:
            yield line.popleft()
    yield from line


class Preloader:
    def __init__(self, batches: Any) -> None:
        self.batches = iter(batches)
        self.upcoming = next(self.batches, None)

    def __iter__(self) -> Preloader:
        return self

    def __next__(self) -> Any:
        batch, self.upcoming = self.upcoming, next(self.batches, None)
        if batch is None:
            raise StopIteration
        return batch


def filtered(batches: Any) -> Iterator[Any]:
    return (batch for batch in batches if not is_bad(batch))


def is_bad(batch: Any) -> bool:
    return int(batch[0]) % 3 == 0


def epochs(make: Callable[[], Any]) -> Iterator[Any]:
    return itertools.chain.from_iterable(make() for _ in itertools.count())


def start(shm: Path, step: int) -> Run:
    StatusPage.create(shm / "board-0", 0, 0)
    restore = f'{{"step": {step}, "source": "memory", "staged": null}}' if step else "null"
    return Run(read_environment({"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": "1", "KEEPSTEP_RESTORE": restore}), PlainAdapter())


def train(shm: Path, step: int, last: int, wrap: Wrap, way: str) -> dict[int, list[Any]]:
    """Resume after ``step``. Return the samples of each step up to ``last``."""
    run, trained = start(shm, step), {}
    data: Any = Batches(ROWS, 4, seed=3)
    if "stateful" in way:
        torch.manual_seed(3)
        data = StatefulDataLoader(ROWS, 4, shuffle=True, generator=torch.Generator().manual_seed(1) if "generator" in way else None)
    set_prefetch_depth(data, DEPTHS.get(wrap, 0))
    run.restore(data=data)
    source = data.loader(ROWS) if "loader" in way else data
    batches = epochs(lambda: wrap(source)) if "per epoch" in way else wrap(epochs(lambda: source))
    while run.steps < last:
        samples: list[Any] = []
        while len(samples) < (3 if "accumulates" in way else 1):
            batch = next(batches)
            if not ("skips" in way and is_bad(batch)):
                samples.append(batch.tolist())
        trained[run.steps + 1] = samples
        run.step()
    getattr(batches, "close", list)()  # ends its thread, as a kill would
    return trained


def warnings(shm: Path) -> str:
    return " ".join(text for _, _, text in read_notes(shm, ()).values())


def newest(shm: Path) -> int:
    return max((one.step for one in list_snapshots(shm, [0], verify=False) if one.valid), default=0)


def check_restarts(shm: Path, wrap: Wrap, way: str, kills: Any) -> int:
    """Return the number of steps that the restarts repeated."""
    (shm / "undisturbed").mkdir()
    undisturbed, step, repeated = train(shm / "undisturbed", 0, STEPS, wrap, way), 0, 0
    for kill in kills:
        os.environ["KEEPSTEP_STAGE"] = "training"  # this loop stands for restarts
        assert train(shm, step, kill, wrap, way).items() <= undisturbed.items(), f"from step {step}"
        step = newest(shm)
        repeated += kill - step
    assert train(shm, step, STEPS, wrap, way).items() <= undisturbed.items()
    assert warnings(shm) + warnings(shm / "undisturbed") == ""
    return repeated


def threaded_and_delayed(batches: Any) -> Iterator[Any]:
    return delayed(threaded(batches))


DEPTHS = {filled_first: 2, delayed: 1, lined_up: 2, Preloader: 1, threaded_and_delayed: 1}
WRAPS = [iter, threaded, filled_first, delayed, lined_up, Preloader, filtered, threaded_and_delayed]
WAYS = ["", "per epoch", "loader", "accumulates", "skips", "loader, per epoch", "stateful", "stateful, per epoch"]
WAYS += ["accumulates, per epoch", "skips, per epoch", "stateful, accumulates, skips"]
PAIRS = [(threaded, "stateful, accumulates, skips"), (delayed, "stateful, per epoch"), (lined_up, ""), (iter, "skips")]
PAIRS += [(iter, "stateful, generator, per epoch"), (lined_up, "stateful, generator")]
PAIRS += zip(WRAPS, WAYS, strict=False)


@pytest.mark.slow
@pytest.mark.parametrize(("wrap", "way"), PAIRS)
def test_no_sample_is_skipped_or_repeated(shm: Path, wrap: Wrap, way: str) -> None:
    repeated = check_restarts(shm, wrap, way, [4, 6, 7, 10])
    assert repeated <= 2 or wrap is not iter  # a snapshot waits at the end of an epoch


@pytest.mark.exhaustive
@pytest.mark.parametrize(("wrap", "way"), itertools.product(WRAPS, WAYS))
@pytest.mark.parametrize("every", [1, 3])
def test_all_ways_with_restarts_everywhere(shm: Path, wrap: Wrap, way: str, every: int) -> None:
    check_restarts(shm, wrap, way, range(every, STEPS, every))


@pytest.mark.exhaustive
def test_a_loop_that_fetches_its_next_batch_before_the_step_ends(shm: Path) -> None:
    def fetching_early(step: int, last: int) -> list[Any]:
        run, data, trained = start(shm, step), Batches(40, 2), []
        set_prefetch_depth(data, 1)
        run.restore(data=data)
        batches = data.forever()
        batch = next(batches)
        while run.steps < last:
            trained.append(batch.tolist())
            batch = next(batches)
            run.step()
        return trained

    assert fetching_early(0, 3) + fetching_early(3, 4) + fetching_early(4, 6) == fetching_early(0, 6)


def test_an_error_in_the_thread_reaches_the_loop() -> None:
    batches = prefetch(1 // number for number in (1, 0))
    assert next(batches) == 1
    with pytest.raises(ZeroDivisionError):
        next(batches)


def test_a_loop_that_ends_early_ends_the_thread() -> None:
    next(prefetch(itertools.count(), 1))
    assert "keepstep-prefetch" not in [thread.name for thread in threading.enumerate()]


def test_prefetch_names_a_bad_count() -> None:
    with pytest.raises(ValueError, match="count is 0"):
        prefetch([], 0)


def test_an_empty_loader_in_a_thread_delays_no_snapshot(shm: Path) -> None:
    run, held_out = start(shm, 0), StatefulDataLoader(ROWS[:3], 4, drop_last=True)
    run.restore(held_out=held_out)
    list(threaded(held_out))
    run.step()
    assert newest(shm) == 1


class Gated(torch.utils.data.Dataset[Any]):
    """Has two samples. After ``free_reads``, it waits until the gate opens."""

    def __init__(self, free_reads: int) -> None:
        self.free_reads = free_reads
        self.is_waiting, self.gate = threading.Event(), threading.Event()

    def __len__(self) -> int:
        return 2

    def __getitem__(self, index: int) -> int:
        self.free_reads -= 1
        if self.free_reads < 0:
            self.is_waiting.set()
            self.gate.wait(30)
        return index


@pytest.mark.parametrize("used", [0, 2], ids=["the first batch", "the first batch of the second pass"])
def test_a_batch_that_a_thread_is_still_reading_does_not_count_as_used(shm: Path, used: int) -> None:
    run, data = start(shm, 0), StatefulDataLoader(rows := Gated(used), 1)
    run.restore(data=data)
    batches = prefetch(epochs(lambda: data)) if used else prefetch(itertools.chain([None], data))
    list(itertools.islice(batches, used or 1))
    assert rows.is_waiting.wait(30)
    run.step()
    state = data.state_dict()
    rows.gate.set()

    resumed = StatefulDataLoader([0, 1], 1)
    resumed.load_state_dict(state)
    assert next(epochs(lambda: resumed)).item() == 0


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("workers", [0, 1])
def test_validation_through_a_thread_is_whole_after_a_restart(shm: Path, workers: int) -> None:
    def validate(step: int) -> int:
        run, held_out = start(shm, step), StatefulDataLoader(ROWS, 4, num_workers=workers)
        run.restore(held_out=held_out)
        count = len(list(threaded(held_out)))
        run.step()
        return count

    assert [validate(0), validate(1)] == [7, 7]


def test_the_epoch_is_that_of_training(shm: Path) -> None:
    run, data = start(shm, 0), Batches(ROWS, 4)
    run.restore(data=data)
    batches = threaded(data.forever())
    while data.epoch < 2:
        next(batches)
        run.step()
    assert run.steps == 14


@pytest.mark.parametrize("length", [6, 10])
def test_short_last_steps_and_validations_keep_the_position(shm: Path, length: int) -> None:
    run, data, held_out = start(shm, 0), Batches(length, 1), Batches(99, 1)
    run.restore(data=data, held_out=held_out)
    for _ in range(6):
        for number, _batch in enumerate(data, 1):
            if number % 4 == 0 or number == length:
                list(itertools.islice(held_out, 0 if run.steps % 5 else 3))
                run.step()
                assert data.state_dict()["sample"] == number % length
    assert warnings(shm) == ""


@pytest.mark.parametrize(("batches", "is_reported"), [(3, True), (99, False)], ids=["training", "validation"])
def test_a_thread_of_the_script_is_reported(shm: Path, batches: int, is_reported: bool) -> None:
    run, data = start(shm, 0), Batches(ROWS, 4)
    run.restore(data=data)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(list, itertools.islice(data, batches)).result()
    run.step()
    assert ("keepstep.data.prefetch" in warnings(shm)) == is_reported


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_reader_in_another_process_is_reported(shm: Path) -> None:
    run, data = start(shm, 0), Batches(8, 4)
    run.restore(data=data)
    with contextlib.closing(multiprocessing.get_context("fork").Process(target=list, args=(data,))) as reader:
        reader.start()
        reader.join()
    assert "Another process reads data" in warnings(shm)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", [torch.utils.data.DistributedSampler, StatefulDistributedSampler])
@pytest.mark.parametrize("wrap", [iter, threaded])
def test_a_later_epoch_resumes_in_the_order_that_set_epoch_gave_it(shm: Path, kind: Any, wrap: Wrap) -> None:
    def samples(restored: int | None, last: int) -> list[Any]:
        run, sampler, trained = torch_run(shm, restored), kind(ROWS, num_replicas=1, rank=0), []
        run.restore(data=(loader := StatefulDataLoader(ROWS, 4, sampler=sampler)))
        for epoch in itertools.count(run.steps // 7):
            sampler.set_epoch(epoch)
            for batch in wrap(loader):
                trained.append(batch.tolist())
                run.step()
                if run.steps == last:
                    return trained
        raise AssertionError

    undisturbed = samples(None, 17)
    for slot in shm.glob("snap-*"):
        slot.unlink()
    assert samples(None, 10) + samples(10, 14) == undisturbed[:14]
    assert newest(shm) == 13  # from the end of an epoch, the loop would skip a whole one
    assert samples(13, 17) == undisturbed[13:]


@pytest.mark.exhaustive
def test_validation_may_share_the_generator_of_training(shm: Path) -> None:
    def samples(restored: int | None, last: int) -> list[Any]:
        run, generator, trained = torch_run(shm, restored), torch.Generator().manual_seed(1), []
        held_out, data = (StatefulDataLoader(ROWS, 4, shuffle=shuffle, generator=generator) for shuffle in (False, True))
        run.restore(data=data, held_out=held_out)
        while True:
            for batch in data:
                trained.append(batch.tolist())
                run.step()
                if run.steps == last:
                    return trained
            list(threaded(held_out))

    assert samples(None, 10) + samples(10, 24) == samples(None, 24)
