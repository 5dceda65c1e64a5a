"""Loops as tutorials write them: work between epochs, and lists and arrays that change in place."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from keepstep.data import Batches, set_prefetch_depth
from keepstep.run.api import Run
from keepstep.snapshot.slots import pinned_steps
from tests.keepstep.dataloading.prefetchers import prefetch_in_thread, prefetch_one_ahead
from tests.keepstep.local_runs import newest_step, note_texts, plain_run, resumed_run


def train_three_epochs(run: Run, dies_after: int = 0, batch_size: int = 2, stops_after: int = 0) -> list[Any]:
    """Train on six samples, and return what each step saw. The rate halves after each epoch."""
    data, seen, rate = Batches(6, batch_size), [], np.ones(1)
    run.restore(data=data, seen=seen, rate=rate)
    for _ in range(data.epoch, 3):
        for batch in data:
            seen.append((batch * rate).tolist())
            if run.steps + 1 == stops_after:
                run._stop.request()
            run.step()
            if run.steps == dies_after or run.should_stop:
                return seen
        rate /= 2
    return seen


@pytest.mark.slow
@pytest.mark.parametrize(("dies_after", "resumes_after"), [(2, 2), (3, 2), (4, 4)])
@pytest.mark.usefixtures("named_stage")
def test_the_work_between_two_epochs_survives_a_restart(shm: Path, dies_after: int, resumes_after: int) -> None:
    train_three_epochs(plain_run(shm), dies_after)
    assert newest_step(shm) == resumes_after
    assert train_three_epochs(resumed_run(shm, resumes_after)) == train_three_epochs(plain_run(None))
    assert not note_texts(shm, "StateChanged") + note_texts(shm, "StateNotSaved")


def test_a_checkpoint_comes_one_step_after_the_end_of_an_epoch(shm: Path) -> None:
    train_three_epochs(plain_run(shm, KEEPSTEP_EVERY_STEPS="3"), dies_after=5)
    assert pinned_steps(shm, [0]) == {0: 4}


def test_a_stop_comes_one_step_after_the_end_of_an_epoch(shm: Path) -> None:
    assert len(train_three_epochs(plain_run(shm), stops_after=6)) == newest_step(shm) == 7


def test_a_script_that_asks_once_per_epoch_stops_after_its_validation(shm: Path) -> None:
    run, data, held_out = plain_run(shm), Batches(6, 2), Batches(4, 2)
    run.restore(data=data, held_out=held_out)
    while data.epoch < 9 and not run.should_stop:
        for _ in data:
            if run.steps >= 7:
                run._stop.request()
            run.step()
        list(held_out)
    assert (run.steps, note_texts(shm, "StateChanged")) == (9, "")
    run.close()
    assert newest_step(shm) == 8  # it might have asked before its validation


def test_a_last_validation_does_not_cost_the_last_step(shm: Path) -> None:
    run, data, held_out = plain_run(shm, KEEPSTEP_SNAPSHOT_EVERY="4"), Batches(6, 2), Batches(4, 2)
    run.restore(data=data, held_out=held_out)
    for _ in range(2):
        for _batch in data:
            run.step()
        list(held_out)
    run.close()
    assert newest_step(shm) == 6


@pytest.mark.parametrize("wrap", [prefetch_one_ahead, prefetch_in_thread])
def test_the_end_of_an_epoch_is_found_behind_a_prefetcher(shm: Path, wrap: Any) -> None:
    run, data, saved = plain_run(shm), StatefulDataLoader(torch.arange(28.0), 4, shuffle=True), []
    set_prefetch_depth(data, 1 if wrap is prefetch_one_ahead else 0)
    run.restore(data=data)
    for _ in range(2):
        for _batch in wrap(data):
            run.step()
            saved.append(run.steps > 2 and newest_step(shm))
        np.save(shm / "evaluation", 1)
    assert ({6, 8, 13} <= set(saved), {7, 14} & set(saved)) == (True, set())


@pytest.mark.parametrize(("resumes_after", "warns"), [(2, False), (3, True)])
@pytest.mark.usefixtures("named_stage")
def test_a_resume_after_the_last_batch_of_a_stream_is_named(shm: Path, resumes_after: int, warns: bool) -> None:
    class Stream(torch.utils.data.IterableDataset[int]):
        def __iter__(self) -> Any:
            yield from range(3)

    def train(run: Run, last: int) -> None:
        run.restore(data=(data := StatefulDataLoader(Stream())))
        for _ in range(run.steps // 3, 3):
            for _batch in data:
                run.step()
                if run.steps == last:
                    return
            np.save(shm / "evaluation", 1)

    train(plain_run(shm), resumes_after)
    train(resumed_run(shm, resumes_after), 5)
    assert ("ran once for each epoch" in note_texts(shm, "StateChanged")) is warns


def test_epochs_of_one_step_get_snapshots_and_a_warning(shm: Path) -> None:
    train_three_epochs(plain_run(shm), dies_after=3, batch_size=6)
    assert newest_step(shm) == 3
    assert "a restart can skip it" in note_texts(shm, "WorkSkipped")


@pytest.mark.parametrize("kind", [Batches, StatefulDataLoader])
@pytest.mark.usefixtures("named_stage")
def test_the_first_step_after_a_restart_may_end_an_epoch(shm: Path, kind: Any) -> None:
    def train(run: Run) -> None:
        run.restore(data=(data := kind(torch.arange(6), 2)))
        for _ in data:
            run.step()

    train(plain_run(shm))
    train(resumed_run(shm, 2))
    assert newest_step(shm) == 2


def test_only_what_the_script_changes_in_place_is_restored_in_place(shm: Path) -> None:
    def parts() -> dict[str, Any]:
        return {"counts": {"a": 0}, "weights": [np.zeros(1)], "alpha": torch.nn.Parameter(torch.zeros(1)), "initial": [0]}

    (run := plain_run(shm)).restore(**(first := parts()))
    first["counts"]["b"], first["alpha"].data[0] = 1, 2
    first["weights"][0] += 5
    run.step(initial=[3])
    (weight,) = (second := parts())["weights"]
    found = resumed_run(shm, 1).restore(**second)
    assert weight == 5
    assert (second["counts"], second["alpha"].item(), second["initial"]) == ({"a": 0, "b": 1}, 2, [0])
    assert (found.counts is second["counts"], found.initial) == (True, [3])
