"""A real server on a real port, with a real SQLite store. Without a ``cluster`` fixture, it accepts jobs but never starts them."""

import asyncio
import shutil
import socket
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import typer.main
import uvicorn

from api.pages import app as pages
from api.security import credentials
from api.security.single_sign_on import OidcProvider
from api.server.app import create_app
from api.server.serve import build_uvicorn_config
from keepstep.cli.main import add_server_commands
from orchestrator.accounts.service.project_users import JobUsers
from orchestrator.bootstrap import ControlPlane, assemble_control_plane
from orchestrator.database.engine import open_engine
from orchestrator.database.leases import take_lease
from orchestrator.errors import Unavailable
from orchestrator.jobs.model.entities import GroupView
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.node import Node
from orchestrator.settings import load_server_settings, secrets_keys
from workers.contract.group_spec import Assignment, GroupSpec
from workers.contract.secrets import Secrets
from workers.storage.confinement import acting_as_job_users
from workers.system.clock import SteadyClock

TOKEN = "test-token-of-enough-length"
_DEFAULT_ROUTERS = pages.ROUTERS
_ROUTER_CACHE: dict[str, Any] = {}


class NoCluster:
    """The Groups and Nodes ports while Ray is unavailable. Every server must cope with this state."""

    def observe(self, keys: Sequence[tuple[str, int]], fence: int | None) -> dict[tuple[str, int], GroupView]:
        raise Unavailable("ray: no response")

    def create(self, spec: GroupSpec, secrets: Secrets, fence: int) -> None:
        raise Unavailable("ray: no response")

    def assign(self, spec: GroupSpec, assignment: Assignment, secrets: Secrets, fence: int) -> None:
        raise Unavailable("ray: no response")

    def remove(self, job_id: str, attempt: int, fence: int) -> bool:
        raise Unavailable("ray: no response")

    def request_checkpoint(self, job_id: str, attempt: int) -> int:
        raise ValueError("there is no cluster")

    def stacks(self, job_id: str, attempt: int) -> dict[int, str]:
        raise ValueError("there is no cluster")

    def open_exec(self, job_id: str, attempt: int, order: object) -> tuple[int, str]:
        raise ValueError("there is no cluster")

    def call_exec(self, job_id: str, attempt: int, node: int, method: str, *args: object) -> object:
        raise ValueError("there is no cluster")

    def drill(self, job_id: str, attempt: int, fault: str, rank: int) -> str:
        raise Unavailable("ray: no response")

    def existing(self) -> set[tuple[str, int]]:
        raise Unavailable("ray: no response")

    def nodes(self) -> tuple[Node, ...]:
        raise Unavailable("ray: no response")


@dataclass(frozen=True)
class Running:
    """A server that listens at ``address``, with access to its internals."""

    address: str
    control: ControlPlane
    http: httpx.Client
    state_dir: Path

    def spec(self, **fields: Any) -> dict[str, Any]:
        return {"name": "a job", "framework": "plain", "command": ["true"], **fields}

    def submit(self, **fields: Any) -> dict[str, Any]:
        answer = self.http.post("/api/v1/jobs", json=self.spec(**fields))
        assert answer.status_code == 201, answer.text
        return dict(answer.json())

    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])

    def connection(self) -> socket.socket:
        """For clients that do what httpx never would."""
        return socket.create_connection(("127.0.0.1", self.port), timeout=20)

    @contextmanager
    def without_database(self) -> Iterator[None]:
        path = self.state_dir / "keepstep.db"
        path.rename(path.with_suffix(".away"))
        self.control.store._engine.dispose()  # type: ignore[attr-defined]
        yield
        path.with_suffix(".away").rename(path)


class _Thread(uvicorn.Server):
    """A server in a thread: signals belong to the main thread. It stops without the pauses that would cost each test 0.2 s."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.up = threading.Event()
        self.stop_request: Future[None] = Future()

    def run_here(self) -> None:
        asyncio.run(self.serve())

    async def startup(self, sockets: Any = None) -> None:
        await super().startup(sockets)
        self.up.set()

    async def main_loop(self) -> None:
        await self.on_tick(0)
        await asyncio.wrap_future(self.stop_request)

    async def shutdown(self, sockets: Any = None) -> None:
        if self.server_state.tasks:
            return await super().shutdown(sockets)
        self.servers[0].close()
        for connection in list(self.server_state.connections):
            connection.shutdown()
        return await self.lifespan.shutdown()

    @property
    def port(self) -> int:
        return int(self.servers[0].sockets[0].getsockname()[1])


@contextmanager
def serving_at(listener: socket.socket, app: Any, **options: Any) -> Iterator[None]:
    """Run ``app`` in a thread, with further ``options`` for uvicorn."""
    server = uvicorn.Server(build_uvicorn_config(app, timeout_graceful_shutdown=1, **options))
    listener.listen()
    thread = threading.Thread(target=lambda: asyncio.run(server.serve(sockets=[listener])))
    thread.start()
    try:
        yield
    finally:
        server.should_exit = True
        thread.join(60)


@pytest.fixture(autouse=True, scope="session")
def _commands_built_once() -> Iterator[None]:
    """Typer would build all commands again for each call."""
    add_server_commands()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.main, "get_command", cache(typer.main.get_command))
        yield


@pytest.fixture
def no_refusal_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the delay that slows down token guessing, for tests that send many requests without the token."""
    monkeypatch.setattr(credentials, "REFUSE_S", 0.0)


@pytest.fixture
def cluster() -> NoCluster:
    return NoCluster()


@contextmanager
def serving(
    folder: Path, upgraded: Path, cluster: Any, provider: OidcProvider | None = None, trust_submitters: bool = True
) -> Iterator[Running]:
    """Run a server with ``folder`` as its state folder."""
    shutil.copy(upgraded, folder)
    engine = open_engine(f"sqlite:///{folder / 'keepstep.db'}")
    store = SqlStore(engine)
    keys = partial(secrets_keys, load_server_settings(folder))
    control = assemble_control_plane(
        store,
        cluster,
        cluster,
        SteadyClock(),
        str(folder / "storage"),
        threading.Event(),
        take_lease(engine, "none"),
        keys,
        closed=[str(folder), "/proc"],
        trust_submitters=trust_submitters,
    )
    app = create_app(control, TOKEN, provider=provider)
    if pages.ROUTERS is _DEFAULT_ROUTERS:  # some tests add a page
        app.router = _ROUTER_CACHE.setdefault("router", app.router)  # routes hold no state, and FastAPI would rebuild them per test
    config = build_uvicorn_config(app, port=0, timeout_graceful_shutdown=1)
    running = _Thread(config)
    thread = threading.Thread(target=running.run_here)
    thread.start()
    assert running.up.wait(20)
    address = f"http://127.0.0.1:{running.port}"
    headers = {"Authorization": f"Bearer {TOKEN}"}
    try:
        with (
            acting_as_job_users(JobUsers(store.projects).find),
            httpx.Client(base_url=address, headers=headers, trust_env=False, verify=False, timeout=30) as http,  # certificates load slowly
        ):
            yield Running(address, control, http, folder)
    finally:
        running.stop_request.set_result(None)
        thread.join(20)
        store.close()


@pytest.fixture
def server(tmp_path: Path, upgraded: Path, monkeypatch: pytest.MonkeyPatch, cluster: Any) -> Iterator[Running]:
    """A running server that the command line can find too."""
    with serving(tmp_path, upgraded, cluster) as running:
        monkeypatch.setenv("KEEPSTEP_SERVER", running.address)
        monkeypatch.setenv("KEEPSTEP_TOKEN", TOKEN)
        monkeypatch.setenv("KEEPSTEP_STATE_DIR", str(tmp_path))
        yield running


@pytest.fixture
def trusted_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the server believe X-Forwarded-For. Name this fixture before ``server``."""
    monkeypatch.setenv("FORWARDED_ALLOW_IPS", "127.0.0.1")
