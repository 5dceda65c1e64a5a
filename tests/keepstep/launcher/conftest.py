"""Launchers for the tests of ranks: one for all scripts of a file, or one with a command of its own."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.keepstep.launcher.launcher_process import LauncherProcess


@pytest.fixture(scope="module")
def launcher(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LauncherProcess]:
    made = LauncherProcess(tmp_path_factory.mktemp("launcher"), ["python", "case.py", "--name", "a b", "", "ü", "\udcff"])
    yield made
    made.close()


@pytest.fixture
def launch(tmp_path: Path) -> Iterator[Callable[..., LauncherProcess]]:
    """A launcher with a command of its own, and with files in its working directory."""
    made: list[LauncherProcess] = []

    def one(command: list[str], **more: dict[str, str]) -> LauncherProcess:
        made.append(LauncherProcess(tmp_path, command, **more))
        return made[-1]

    yield one
    for each in made:
        each.close()
