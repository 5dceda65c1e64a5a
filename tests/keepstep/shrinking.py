"""Reads what ``programs/train_shrinking.py`` leaves in its folder."""

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest


def read_rows(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def read_batches(folder: Path) -> dict[int, list[list[int]]]:
    """Return the batches of all ranks by step. Of a repeated step, only the last try counts."""
    tries: dict[int, dict[int, list[list[int]]]] = defaultdict(lambda: defaultdict(list))
    for step, generation, _, samples in read_rows(folder / "batches"):
        tries[step][generation].append(samples)
    return {step: sorted(batches[max(batches)]) for step, batches in tries.items()}


def assert_same_training(folder: Path, undisturbed: Path) -> None:
    assert read_batches(folder) == read_batches(undisturbed)
    assert set((folder / "schedule").read_text().splitlines()) == set((undisturbed / "schedule").read_text().splitlines())
    assert read_rows(folder / "weights")[0] == pytest.approx(read_rows(undisturbed / "weights")[0], abs=1e-5)
