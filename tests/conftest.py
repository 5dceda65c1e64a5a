"""Fixtures that more than one folder of tests needs."""

import gc
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from orchestrator.database.engine import open_engine
from orchestrator.database.schema import upgrade_schema
from orchestrator.jobs.store.sql_store import SqlStore
from tests.freezer import Freezer

pytest.register_assert_rewrite(
    "tests.cluster.inspecting",
    "tests.keepstep.frameworks.exact_resume",
    "tests.keepstep.frameworks.sharded_runs",
    "tests.promises.cluster",
)  # so that failures show values
collect_ignore = ["stacks"]  # it needs other environments; see the Makefile


def pytest_addoption(parser: pytest.Parser) -> None:
    """Defined here, not in tests/simulation, because pytest needs options before it collects folders."""
    parser.addoption("--sim-seeds", type=int, default=20, help="how many seeds the simulation runs, from 0")
    parser.addoption("--sim-seed", type=int, default=None, help="run the simulation with this seed only")
    parser.addoption("--unix-users", action="store_true", help="run only the tests of the shared cluster, with a Unix user for its jobs")


def pytest_configure() -> None:
    """Restore SIGINT. A shell's background job ignores it, and so would the processes that tests need to interrupt."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning all imported libraries again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True)
def _own_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep tests away from the developer's own cluster and server."""
    for name in [name for name in os.environ if name.startswith("KEEPSTEP_") or name == "RAY_ADDRESS"]:
        monkeypatch.delenv(name)


@pytest.fixture(autouse=True)
def early_exits(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Fail a test that would end pytest with exit code 0, as an agent without a coordinator does. The run would look like a success."""
    callers: list[str] = []
    pid, real_exit = os.getpid(), os._exit

    def guarded_exit(status: int) -> None:
        if status != 0 or os.getpid() != pid:
            real_exit(status)
        callers.append(sys._getframe(1).f_code.co_qualname)
        raise RuntimeError("os._exit(0) would end pytest")

    monkeypatch.setattr(os, "_exit", guarded_exit)
    yield callers
    assert not callers, f"{callers[0]} called os._exit(0) in pytest's own process"


@pytest.fixture(scope="session")
def upgraded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A migrated, empty SQLite database. Copying it is a hundred times faster than migrating."""
    path = tmp_path_factory.mktemp("upgraded") / "keepstep.db"
    engine = open_engine(f"sqlite:///{path}")
    upgrade_schema(engine)
    engine.dispose()
    return path


@pytest.fixture
def sqlite_store(tmp_path: Path, upgraded: Path) -> Iterator[SqlStore]:
    """An empty store in a file of its own."""
    shutil.copy(upgraded, tmp_path)
    store = SqlStore(open_engine(f"sqlite:///{tmp_path}/keepstep.db"))
    yield store
    store.close()


@pytest.fixture
def open_place() -> Iterator[Path]:
    """A folder that all users can enter, which those of pytest are not."""
    folder = Path(tempfile.mkdtemp(prefix="keepstep-test-", dir="/tmp"))
    folder.chmod(0o755)
    yield folder
    shutil.rmtree(folder)


@pytest.fixture
def freezer() -> Iterator[Freezer]:
    try:
        made = Freezer()
    except OSError as error:
        pytest.skip(f"no cgroup that freezes can be made here: {error}")
    yield made
    made.remove()
