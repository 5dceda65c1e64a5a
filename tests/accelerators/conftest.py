"""Launchers whose ranks have the simulated device."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.accelerators.devices import FOUR_GPUS, SIMULATED, skip_without_compiler
from tests.keepstep.conftest import shm  # noqa: F401
from tests.keepstep.warm import WarmLauncher

collect_ignore = ["cuda"]  # it needs another environment; see the Makefile


@pytest.fixture(scope="session")
def simulated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmLauncher]:
    skip_without_compiler()
    with closing(WarmLauncher(tmp_path_factory.mktemp("simulated"), **SIMULATED, **FOUR_GPUS)) as made:
        yield made
