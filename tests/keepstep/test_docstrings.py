"""The examples in the docstrings of the training API."""

import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.data import Batches
from tests.docstrings import check_example

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_the_example_of_run_works() -> None:
    """It gets its own process, because ``keepstep.start`` installs handlers and looks for imported frameworks."""
    program = "from keepstep.run.api import Run; from tests.docstrings import check_example; check_example(Run)"
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True, timeout=60)


def test_the_example_of_batches_works() -> None:
    check_example(Batches)
