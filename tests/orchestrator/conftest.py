"""A control plane to test, and empty databases. A test of a store runs on SQLite and on a real PostgreSQL server."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from sqlalchemy import Engine

from orchestrator.database.engine import open_engine
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.control_plane import SimulatedPlane
from tests.orchestrator.database.postgres import PostgresServer, postgres  # noqa: F401, a fixture for here too

BACKENDS = ("sqlite", pytest.param("postgresql", marks=pytest.mark.slow))


@pytest.fixture
def control_plane(sqlite_store: SqlStore, tmp_path: Path) -> Iterator[SimulatedPlane]:
    made = SimulatedPlane(sqlite_store, tmp_path / "jobs")
    yield made
    made.loop.stop()


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def empty_url(backend: str, request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """URL of a database without tables."""
    if backend == "sqlite":
        return f"sqlite:///{tmp_path}/keepstep.db"
    server: PostgresServer = request.getfixturevalue("postgres")
    return server.new_database()


@pytest.fixture
def url(backend: str, request: pytest.FixtureRequest, tmp_path: Path, upgraded: Path) -> str:
    """URL of a database with all tables."""
    if backend == "sqlite":
        return f"sqlite:///{shutil.copy(upgraded, tmp_path)}"
    server: PostgresServer = request.getfixturevalue("postgres")
    return server.new_database(like=server.upgraded)


@pytest.fixture
def engine(url: str) -> Iterator[Engine]:
    engine = open_engine(url)
    yield engine
    engine.dispose()


@pytest.fixture
def store(engine: Engine) -> SqlStore:
    return SqlStore(engine)


@pytest.fixture
def open_store(url: str, engine: Engine) -> Iterator[Callable[[], SqlStore]]:
    """Makes one more store on the same database, as another server would have it."""
    made: list[SqlStore] = []

    def another() -> SqlStore:
        made.append(SqlStore(open_engine(url)))
        return made[-1]

    yield another
    for store in made:
        store.close()
