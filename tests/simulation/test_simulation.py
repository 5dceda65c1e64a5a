"""Seeded simulation of the whole control loop: ``--sim-seeds N`` runs seeds 0 to N - 1, ``--sim-seed S`` repeats one."""

import logging

import pytest

from tests.simulation.driver import Run
from tests.simulation.shortcuts import check_shortcuts

pytestmark = pytest.mark.slow

MORE_SEEDS = range(20, 50)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    one, many = metafunc.config.getoption("--sim-seed"), metafunc.config.getoption("--sim-seeds")
    if "seed" in metafunc.fixturenames:
        more = [pytest.param(seed, marks=pytest.mark.exhaustive) for seed in MORE_SEEDS if seed >= many]
        metafunc.parametrize("seed", [*range(many), *more] if one is None else [one])


def test_all_invariants_hold_under_random_faults(seed: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    caplog.set_level(logging.ERROR)  # calls are lost on purpose, so skip their warnings
    if seed % 8 < 4:  # it costs a quarter of a run
        check_shortcuts(monkeypatch)
    Run(seed).run_random_faults()
