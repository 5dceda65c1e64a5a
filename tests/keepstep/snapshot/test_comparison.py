"""Which differences between two runs of a step count as rounding, and which as a fault."""

from typing import Any

import numpy as np
import pytest

from keepstep.snapshot.comparison import compare_step
from keepstep.snapshot.sketch import ReadingKind, SampleReading, StateSample, pack_sample, unpack_sample

WEIGHTS, UPDATE, NOISE = np.random.default_rng(0).normal(size=(3, 256))
ONE_ROW = np.arange(256) < 8


def make_sample(update: Any = UPDATE, other: Any = UPDATE, bias: Any = UPDATE, rate: float = 0.9, seconds: float = 2.0) -> StateSample:
    return {
        "model/first": SampleReading(ReadingKind.WEIGHT, WEIGHTS + update * 0.01, 2**-23),
        "model/second": SampleReading(ReadingKind.WEIGHT, WEIGHTS + other * 0.01, 2**-23),
        "model/third": SampleReading(ReadingKind.WEIGHT, WEIGHTS - other * 0.01, 2**-23),
        "model/bias": SampleReading(ReadingKind.MINOR, WEIGHTS + bias * 0.01, 2**-23),
        "optimizer/lr": SampleReading(ReadingKind.RATE, rate),
        "timer/seconds": SampleReading(ReadingKind.NUMBER, seconds),
    }


BEFORE = make_sample(0, 0, 0, 1.0, 1.0)
ROUNDED = UPDATE + NOISE / 256


@pytest.mark.parametrize(
    ("repeated", "verification", "text"),
    [
        (make_sample(), "exact", "bit for bit, in samples of model, optimizer"),
        (make_sample(seconds=7.0), "exact", "timer/seconds (2, now 7)"),
        (make_sample(ROUNDED, ROUNDED), "close", "within the tolerance for rounding"),
        (make_sample(ROUNDED, ROUNDED, bias=NOISE), "close", "% of its update"),
        (make_sample(UPDATE * 1.02, ROUNDED), "close", "% of its update"),
        (make_sample(UPDATE * 1.02), "unverified", "model/first, by 2.0 %"),
        (make_sample(UPDATE * 1.1, ROUNDED), "unverified", "rounding or a small fault"),
        (make_sample(UPDATE + ONE_ROW * 2), "unverified", "model/first"),
        (make_sample(UPDATE * 1.1), "differs", "model/first, by 10.0 %"),
        (make_sample(NOISE, ROUNDED), "differs", "model/first"),
        (make_sample(other=0), "differs", "model/second, by 100.0 %"),
        (make_sample(bias=NOISE), "differs", "model/bias"),
        (make_sample(UPDATE * np.nan), "differs", "model/first"),
        (make_sample(ROUNDED, ROUNDED, rate=0.91), "differs", "optimizer/lr (0.9, now 0.91)"),
        ({}, "unverified", "changed nothing"),
    ],
)
def test_a_repeated_step_gets_its_verdict(repeated: StateSample, verification: str, text: str) -> None:
    result = compare_step(BEFORE, make_sample(), repeated)
    assert result.verification == verification
    assert text in result.detail


def test_a_sketch_without_evidence_still_compares() -> None:
    repeated = make_sample(NOISE, NOISE) | {"data/batch": SampleReading(ReadingKind.BATCH, NOISE)}
    result = compare_step(BEFORE, make_sample(), repeated)
    assert (result.verification, result.explanation.cause, result.explanation.ruled_out) == ("differs", None, ("rate",))


def test_a_step_without_an_update_proves_nothing() -> None:
    assert compare_step(BEFORE, make_sample(0, 0), make_sample(0, 0)).verification == "unverified"


def test_rounding_elsewhere_does_not_excuse_a_scalar() -> None:
    pairs = (BEFORE, 0.0), (make_sample(), 0.01), (make_sample(ROUNDED, ROUNDED), -5.0)
    before, first, repeated = (sample | {"alpha": SampleReading(ReadingKind.WEIGHT, value)} for sample, value in pairs)
    verification, detail, _ = compare_step(before, first, repeated)
    assert verification == "unverified"
    assert detail.startswith("differs in alpha")


def test_weights_without_an_update_are_named() -> None:
    assert compare_step(BEFORE, make_sample(0), make_sample(0)).detail.endswith("did not change the samples of model/first")


def test_many_updates_on_a_device_may_amplify_rounding() -> None:
    assert compare_step(BEFORE, make_sample(), make_sample(NOISE), device_updates=320).verification == "unverified"


def test_an_update_near_the_resolution_of_float16_stays_unverified() -> None:
    before, first, repeated = (
        {"model/w": SampleReading(ReadingKind.WEIGHT, (1 + (np.arange(256) < count) / 1024).astype(np.float16), 2**-10)}
        for count in (0, 3, 6)
    )
    assert compare_step(before, first, repeated).verification == "unverified"


@pytest.mark.parametrize(("total", "loss", "verification"), [(2.0, 5.0, "exact"), (3.0, 5.0, "differs"), (2.0, 9.0, "unverified")])
def test_without_arrays_the_numbers_decide(total: float, loss: float, verification: str) -> None:
    pairs = (1.0, 6.0), (2.0, 5.0), (total, loss)
    before, first, repeated = (
        {"state/total": SampleReading(ReadingKind.NUMBER, number), "loss": SampleReading(ReadingKind.HINT, hint)} for number, hint in pairs
    )
    assert compare_step(before, first, repeated).verification == verification


def test_packing_keeps_every_bit() -> None:
    sample = make_sample(seconds=float("nan")) | {"a\nb": SampleReading(ReadingKind.ARRAY, np.arange(11, dtype=np.uint8))}
    unpacked, rest = unpack_sample(pack_sample(sample) + b"rest")
    assert rest == b"rest"
    np.testing.assert_equal(unpacked, sample)


@pytest.mark.parametrize(
    ("repeated", "verification"),
    [
        (make_sample(UPDATE * 1.05, UPDATE * 1.05), "unverified"),
        (make_sample(NOISE, NOISE), "differs"),
        (make_sample(ROUNDED, ROUNDED, rate=0.91), "differs"),
    ],
)
def test_tuned_kernels_excuse_only_a_small_distance(repeated: StateSample, verification: str) -> None:
    assert compare_step(BEFORE, make_sample(), repeated, has_tuned_kernels=True).verification == verification


@pytest.mark.parametrize(("update", "verification"), [(UPDATE, "exact"), (ROUNDED, "close"), (UPDATE * 1.02, "differs")])
def test_other_inputs_decide_only_between_the_limits(update: Any, verification: str) -> None:
    first, repeated = (
        make_sample(each) | {"torch": SampleReading(ReadingKind.GENERATOR, digest)} for each, digest in ((UPDATE, 1.0), (update, 2.0))
    )
    assert compare_step(BEFORE, first, repeated).verification == verification
