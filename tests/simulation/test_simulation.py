"""Seeded simulation of the whole control loop: ``--sim-seeds N`` runs seeds 0 to N - 1, ``--sim-seed S`` repeats one."""

from __future__ import annotations

import logging

import pytest

from tests.simulation.driver import Run
from tests.simulation.shortcuts import check_shortcuts

pytestmark = pytest.mark.slow

SEEDS_IN_CI = 10


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    one, many = metafunc.config.getoption("--sim-seed"), metafunc.config.getoption("--sim-seeds")
    if "seed" in metafunc.fixturenames:
        seeds = [seed if seed < SEEDS_IN_CI else pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(many)]
        metafunc.parametrize("seed", seeds if one is None else [one])


def test_everything_holds(seed: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    caplog.set_level(logging.ERROR)  # calls are lost on purpose, so skip their warnings
    check_shortcuts(monkeypatch)
    Run(seed).whole()
