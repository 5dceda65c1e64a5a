"""A restart after any step trains on the same batches as the undisturbed run, however they reach the loop. Or the job says otherwise."""

import contextlib
import itertools
import multiprocessing
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

from keepstep.data import Batches, prefetch, set_prefetch_depth
from keepstep.protocol.notes import read_notes
from keepstep.run.api import Run
from tests.keepstep.dataloading.prefetchers import prefetch_in_thread, prefetch_one_ahead
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.local_runs import newest_step, plain_run, resumed_run

pytestmark = [pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"), pytest.mark.usefixtures("named_stage")]
ROWS = torch.arange(28.0)  # seven batches of four
STEPS = 12
Wrap = Callable[[Any], Iterator[Any]]


def is_bad(batch: Any) -> bool:
    return int(batch[0]) % 3 == 0


def epochs(make: Callable[[], Any]) -> Iterator[Any]:
    return itertools.chain.from_iterable(make() for _ in itertools.count())


def run_from_step(shm: Path, step: int) -> Run:
    return resumed_run(shm, step) if step else plain_run(shm)


def warnings(shm: Path) -> str:
    return " ".join(text for _, _, text in read_notes(shm, ()).values())


@dataclass(frozen=True)
class Loop:
    """How a script's batches reach its steps."""

    wrap: Wrap = iter
    depth: int = 0  # what the script must state for that prefetcher
    source: str = "Batches"
    wraps_each_epoch: bool = False
    batches_per_step: int = 1
    skips_bad_batches: bool = False

    def train(self, run: Run, last: int) -> dict[int, list[Any]]:
        """Return the samples of each step up to ``last``."""
        data: Any = Batches(ROWS, 4, seed=3)
        if self.source.startswith("StatefulDataLoader"):
            torch.manual_seed(3)
            generator = torch.Generator().manual_seed(1) if self.source.endswith("generator") else None
            data = StatefulDataLoader(ROWS, 4, shuffle=True, generator=generator)
        set_prefetch_depth(data, self.depth)
        run.restore(data=data)
        source = data.loader(ROWS) if self.source == "Batches.loader" else data
        batches = epochs(lambda: self.wrap(source)) if self.wraps_each_epoch else self.wrap(epochs(lambda: source))
        used = itertools.filterfalse(is_bad, batches) if self.skips_bad_batches else batches
        trained = {}
        while run.steps < last:
            trained[run.steps + 1] = [next(used).tolist() for _ in range(self.batches_per_step)]
            run.step()
        getattr(batches, "close", list)()  # ends its thread, as a kill would
        return trained


@pytest.mark.slow
@pytest.mark.parametrize(
    "loop",
    [
        pytest.param(Loop(skips_bad_batches=True), id="no prefetcher"),
        pytest.param(Loop(prefetch_in_thread, wraps_each_epoch=True), id="a thread for each epoch"),
        pytest.param(Loop(prefetch_in_thread, source="StatefulDataLoader", batches_per_step=3, skips_bad_batches=True), id="a thread"),
        pytest.param(Loop(prefetch_one_ahead, 1, batches_per_step=3), id="the script's prefetcher"),
        pytest.param(Loop(prefetch_one_ahead, 1, "Batches.loader", wraps_each_epoch=True), id="the script's prefetcher on a loader"),
        pytest.param(Loop(prefetch_one_ahead, 1, "StatefulDataLoader with a generator"), id="a loader's generator behind a prefetcher"),
        pytest.param(Loop(source="StatefulDataLoader with a generator", wraps_each_epoch=True), id="a loader's generator"),
        pytest.param(
            Loop(lambda batches: prefetch_one_ahead(prefetch_in_thread(batches)), 1, "StatefulDataLoader", True), id="both prefetchers"
        ),
    ],
)
def test_no_sample_is_skipped_or_repeated(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, loop: Loop) -> None:
    undisturbed = loop.train(plain_run(tmp_path), STEPS)
    for last in (4, 6, 7, 10, STEPS):
        monkeypatch.setenv("KEEPSTEP_STAGE", "test")  # unless a loop names its stage, each turn counts as another training
        assert loop.train(run_from_step(shm, newest_step(shm)), last).items() <= undisturbed.items(), f"up to step {last}"
    assert newest_step(shm) > 0
    assert warnings(shm) == ""


def test_an_error_in_the_thread_reaches_the_loop() -> None:
    batches = prefetch(1 // number for number in (1, 0))
    assert next(batches) == 1
    with pytest.raises(ZeroDivisionError):
        next(batches)


def test_a_loop_that_ends_early_ends_the_thread() -> None:
    next(prefetch(itertools.count(), 1))
    assert "keepstep-prefetch" not in [thread.name for thread in threading.enumerate()]


class GatedDataset(torch.utils.data.Dataset[Any]):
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
    run, data = run_from_step(shm, 0), StatefulDataLoader(rows := GatedDataset(used), 1)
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
        run, held_out = run_from_step(shm, step), StatefulDataLoader(ROWS, 4, num_workers=workers)
        run.restore(held_out=held_out)
        count = len(list(prefetch_in_thread(held_out)))
        run.step()
        return count

    assert [validate(0), validate(1)] == [7, 7]


@pytest.mark.parametrize("length", [6, 10])
def test_short_last_steps_and_validations_keep_the_position(shm: Path, length: int) -> None:
    run, data, held_out = run_from_step(shm, 0), Batches(length, 1), Batches(99, 1)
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
    run, data = run_from_step(shm, 0), Batches(ROWS, 4)
    run.restore(data=data)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(list, itertools.islice(data, batches)).result()
    run.step()
    assert ("keepstep.data.prefetch" in warnings(shm)) == is_reported


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_reader_in_another_process_is_reported(shm: Path) -> None:
    run, data = run_from_step(shm, 0), Batches(8, 4)
    run.restore(data=data)
    with contextlib.closing(multiprocessing.get_context("fork").Process(target=list, args=(data,))) as reader:
        reader.start()
        reader.join()
    assert "Another process reads data" in warnings(shm)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", [torch.utils.data.DistributedSampler, StatefulDistributedSampler])
@pytest.mark.parametrize("wrap", [iter, prefetch_in_thread])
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
    assert newest_step(shm) == 13  # from the end of an epoch, the loop would skip a whole one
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
            list(prefetch_in_thread(held_out))

    assert samples(None, 10) + samples(10, 24) == samples(None, 24)
