"""A resume that differs gets the cause that its evidence shows."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torchdata.stateful_dataloader import StatefulDataLoader

from keepstep.data import Batches, prefetch
from keepstep.protocol.verification import DifferenceCause as Cause
from keepstep.protocol.verification import StepVerdict, Verification, read_verdict
from tests.keepstep.frameworks.torch_runs import torch_run

pytestmark = pytest.mark.usefixtures("named_stage")

RESTORED_STEP, LAST_STEP = 4, 5
SAMPLES = torch.randn(80, 16, generator=torch.Generator().manual_seed(1))


@dataclass
class Loop:
    """An ordinary loop. Its fields are what a restart may get wrong."""

    make_data: Callable[[], Any] = lambda: Batches(SAMPLES, batch_size=8)
    read: Callable[[Any], Any] = iter
    after_restore: Callable[..., object] = lambda **_: None
    unsaved: str = ""
    unsaved_factor: float = 1.0

    def train(self, shm: Path, restored: int | None = None) -> None:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(16, 16), nn.Dropout(0.5), nn.Linear(16, 16))
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        data, noise = self.make_data(), np.random.default_rng(0)
        parts = {"model": model, "optimizer": optimizer, "data": data, "noise": noise}
        run = torch_run(shm, restored)
        run.restore(**{name: part for name, part in parts.items() if name != self.unsaved})
        self.after_restore(**parts)
        for batch in self.read(data):
            optimizer.zero_grad()
            loss = (model(batch) * self.unsaved_factor - batch - noise.normal()).square().mean()
            loss.backward()
            optimizer.step()
            run.step(loss=loss)
            if run.steps == LAST_STEP:
                break


def restart(shm: Path, first: Loop, second: Loop) -> StepVerdict:
    first.train(shm)
    second.train(shm, RESTORED_STEP)
    return read_verdict(shm, rank=0, generation=0)


FAULTS = {
    "a rate": (Loop(after_restore=lambda optimizer, **_: optimizer.param_groups[0].update(lr=0.1)), Cause.RATE, "(0.01, now 0.1)"),
    "an optimizer": (Loop(after_restore=lambda optimizer, **_: optimizer.state.clear()), Cause.OPTIMIZER, "optimizer/step (5, now 1)"),
    "a mode": (Loop(after_restore=lambda model, **_: model.eval()), Cause.MODE, "model/modules in training mode (4, now 0)"),
    "a global generator": (Loop(after_restore=lambda **_: torch.manual_seed(7)), Cause.GENERATOR, "the generator of torch"),
    "a saved generator": (Loop(after_restore=lambda noise, **_: noise.normal()), Cause.GENERATOR, "other random numbers in noise"),
    "other samples": (Loop(make_data=lambda: Batches(SAMPLES.flip(0), batch_size=8)), Cause.BATCH, "another batch in data/batch"),
}


@pytest.mark.parametrize(("faulty", "cause", "words"), FAULTS.values(), ids=FAULTS)
def test_the_verdict_names_the_first_cause(shm: Path, faulty: Loop, cause: Cause, words: str) -> None:
    verdict = restart(shm, Loop(), faulty)
    assert (verdict.verification, verdict.explanation.cause) == (Verification.DIFFERS, cause)
    assert words in verdict.detail


def test_data_that_has_grown_is_named_with_both_lengths(shm: Path) -> None:
    first, grown = Loop(lambda: StatefulDataLoader(SAMPLES[16:], batch_size=8)), Loop(lambda: StatefulDataLoader(SAMPLES, batch_size=8))
    verdict = restart(shm, first, grown)
    assert verdict.explanation.cause is Cause.DATA_LENGTH
    assert "another length of the data in data/samples (64, now 80), and another batch" in verdict.detail


def test_a_batch_that_waits_in_prefetch_is_no_evidence(shm: Path) -> None:
    verdict = restart(shm, Loop(read=lambda data: prefetch(data, 1)), Loop(read=lambda data: prefetch(data, 4), unsaved_factor=2.0))
    assert (verdict.verification, verdict.explanation.cause) == (Verification.DIFFERS, None)
    assert set(verdict.explanation.ruled_out) == set(Cause) - {Cause.DATA_LENGTH}


def test_an_equal_loss_rules_out_a_batch_that_no_part_shows(shm: Path) -> None:
    forgets_optimizer = Loop(make_data=lambda: None, read=lambda _: [SAMPLES] * LAST_STEP, unsaved="optimizer")
    explanation = restart(shm, forgets_optimizer, forgets_optimizer).explanation
    assert Cause.BATCH in explanation.ruled_out
    assert Cause.OPTIMIZER not in explanation.ruled_out


def test_equal_indices_do_not_rule_out_another_batch(shm: Path) -> None:
    first = Loop(lambda: Batches(len(SAMPLES), batch_size=8), read=lambda data: (SAMPLES[indices] for indices in data))
    second = Loop(first.make_data, read=lambda data: (-SAMPLES[indices] for indices in data))
    assert Cause.BATCH not in restart(shm, first, second).explanation.ruled_out


def test_evidence_does_not_decide_the_verdict(shm: Path) -> None:
    draws_for_a_log = Loop(after_restore=lambda **_: np.random.random())
    assert restart(shm, Loop(), draws_for_a_log).verification is Verification.EXACT


def test_a_batch_that_cannot_be_sampled_does_not_cost_the_verdict(shm: Path) -> None:
    loop = Loop(lambda: Batches(SAMPLES.to(torch.float8_e5m2), batch_size=8), read=lambda data: (batch.float() for batch in data))
    assert restart(shm, loop, loop).verification is Verification.EXACT
