"""A folder for the snapshots and status pages of a few ranks, as an agent and the ranks would leave them."""

import multiprocessing
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.keepstep.warm import WarmLauncher

# Otherwise each worker of each loader would import PyTorch again, which takes seconds.
multiprocessing.set_forkserver_preload(["torch"])


@pytest.fixture
def shm() -> Iterator[Path]:
    """A folder in shared memory, for a node's snapshots, status pages and notes."""
    folder = Path(tempfile.mkdtemp(prefix="keepstep-test-", dir="/dev/shm"))
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """No launcher's variables leak into a test."""
    for name in list(os.environ):
        if name.startswith("KEEPSTEP_") or name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"):
            monkeypatch.delenv(name)
    monkeypatch.setattr("keepstep.run.stages.shell_script.read_script", lambda: "")  # nor the shell that runs pytest


@pytest.fixture
def named_stage(monkeypatch: pytest.MonkeyPatch, clean_environment: None) -> None:
    """Lets a test resume its training from another line."""
    monkeypatch.setenv("KEEPSTEP_STAGE", "test")


@pytest.fixture(scope="session")
def warm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmLauncher]:
    """A launcher that forks the ranks of tests."""
    made = WarmLauncher(tmp_path_factory.mktemp("warm"))
    yield made
    made.close()


@pytest.fixture(scope="session")
def warm_tensorflow(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmLauncher]:
    with closing(WarmLauncher(tmp_path_factory.mktemp("tensorflow"), framework="tensorflow")) as made:
        yield made


@pytest.fixture(scope="session")
def warm_trainers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmLauncher]:
    """Has imported Lightning and transformers too."""
    with closing(WarmLauncher(tmp_path_factory.mktemp("trainers"), "chosen_trainer.py")) as made:
        yield made
