"""A real PostgreSQL server for tests."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path

import psutil
import pytest
from sqlalchemy import create_engine, make_url, text

from orchestrator.database.engine import open_engine
from orchestrator.database.schema import upgrade_schema
from tests.waiting import wait_for


def find_postgres_programs() -> Path:
    """Return the folder of PostgreSQL's server programs, or skip the test. Debian keeps them off the PATH."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        pytest.skip("needs a PostgreSQL server")
    return Path(initdb).resolve().parent


class PostgresServer:
    """A server that listens on a socket only. ``stop`` and ``start`` are what an operator's restart does."""

    def __init__(self, folder: Path) -> None:
        self.url = f"postgresql://postgres@/postgres?host={folder}"
        self._folder = folder
        self._databases = 0
        self._user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
        if self._user:
            shutil.chown(folder, self._user)
        self._run("initdb", "--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")

    def _run(self, program: str, *arguments: str) -> None:
        command = [find_postgres_programs() / program, "--pgdata=data", *arguments]
        subprocess.run(command, user=self._user, cwd=self._folder, stdout=subprocess.DEVNULL, check=True)

    def new_database(self, like: str = "template1") -> str:
        """URL of a new database, empty or a copy of another one."""
        self._databases += 1
        name = f"keepstep_{self._databases}"
        engine = create_engine(make_url(self.url).set(drivername="postgresql+psycopg"), isolation_level="AUTOCOMMIT")
        with engine.connect() as connection:
            connection.execute(text(f"CREATE DATABASE {name} TEMPLATE {like}"))
        engine.dispose()
        return make_url(self.url).set(database=name).render_as_string(hide_password=False)

    @cached_property
    def upgraded(self) -> str:
        """Return the name of a migrated, empty database. Copying it is ten times faster than migrating."""
        url = self.new_database()
        engine = open_engine(url)
        upgrade_schema(engine)
        engine.dispose()
        return str(make_url(url).database)

    def stop(self) -> None:
        self._run("pg_ctl", "stop")

    def start(self) -> None:
        self._run("pg_ctl", "start", "--log=log", f"--options=-h '' -k {self._folder}")

    @contextmanager
    def pooled(self, url: str) -> Iterator[str]:
        """Yield the URL of a database behind PgBouncer in session mode, with its other defaults."""
        program = shutil.which("pgbouncer") or pytest.skip("needs PgBouncer")
        config, socket = self._folder / "pgbouncer.ini", self._folder / ".s.PGSQL.6432"
        config.write_text(
            f"[databases]\n* = host={self._folder} user=postgres\n"
            f"[pgbouncer]\npool_mode = session\nauth_type = any\nlisten_port = 6432\nunix_socket_dir = {self._folder}\n"
        )
        with subprocess.Popen([program, config], user=self._user) as pooler:
            try:
                wait_for("PgBouncer listens", socket.exists)
                yield f"{url}&port=6432"
            finally:
                pooler.terminate()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the server's processes, as on a paused machine. The kernel still accepts data for them."""
        pid = (self._folder / "data" / "postmaster.pid").read_text().splitlines()[0]
        postmaster = psutil.Process(int(pid))
        postmaster.suspend()
        processes = [*postmaster.children(recursive=True), postmaster]
        try:
            self._signal(processes[:-1], signal.SIGSTOP)
            yield
        finally:
            self._signal(processes, signal.SIGCONT)

    def _signal(self, processes: list[psutil.Process], number: int) -> None:
        for process in processes:
            with suppress(psutil.NoSuchProcess):  # a connection ends whenever it likes
                process.send_signal(number)


@pytest.fixture(scope="session")
def postgres() -> Iterator[PostgresServer]:
    # Its Unix socket lies in the folder, so the path must be short. On a disk, making and removing hundreds of files per database would
    # take longer than the tests.
    memory = Path("/dev/shm")
    roomy = memory.is_dir() and shutil.disk_usage(memory).free > 4 << 30
    with tempfile.TemporaryDirectory(prefix="ks-pg-", dir=memory if roomy else "/tmp") as folder:
        server = PostgresServer(Path(folder))
        server.start()
        yield server
        server.stop()
