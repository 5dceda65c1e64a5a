"""Launchers whose ranks run the CUDA build of PyTorch on the stand-in."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.accelerators.cuda.stand_in import build
from tests.accelerators.devices import FOUR_GPUS, skip_without_compiler
from tests.keepstep.warm import WarmLauncher


@pytest.fixture(scope="session")
def stand_in(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The variables that give a process the stand-in."""
    skip_without_compiler()
    return {"LD_PRELOAD": str(build(tmp_path_factory.mktemp("stand-in")))}


@pytest.fixture(scope="session")
def cuda(tmp_path_factory: pytest.TempPathFactory, stand_in: dict[str, str]) -> Iterator[WarmLauncher]:
    with closing(WarmLauncher(tmp_path_factory.mktemp("cuda"), **stand_in, **FOUR_GPUS)) as made:
        yield made
