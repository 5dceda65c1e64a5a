"""Runs a server in the foreground.

- A state folder has at most one server.
- The server announces its address only once it accepts requests.
- SIGINT and SIGTERM stop the server, but not its jobs. Followed logs do not delay this.
"""

import asyncio
import gc
import logging
import logging.handlers
import os
import signal
import socket
import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from io import TextIOWrapper
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import uvicorn
from pythonjsonlogger.json import JsonFormatter
from starlette.types import ASGIApp

from api import server_record
from api.joining.gate import JoinGate
from api.security.single_sign_on import OidcProvider
from api.server import port_security
from api.server.port_security import ensure_certificate
from keepstep.client.errors import SettingsError
from keepstep.schemas import Invitation
from orchestrator import bootstrap
from orchestrator.cluster.processes import embedded_cluster
from orchestrator.cluster.processes.embedded_cluster import resolve_host
from orchestrator.settings import ServerSettings, access_token
from orchestrator.state_folder import prepare_state_dir
from workers.system.private_files import private_opener

log = logging.getLogger(__name__)
SWITCH_INTERVAL_S = 0.001
HEAD_BYTES = 64 * 1024  # of a request's URL and headers; the id to resume a log from can be long
YOUNG_OBJECTS = 20_000
COLLECT_S = 120  # between full garbage collections
DRAIN_S = 2  # to finish responses at shutdown; then followed logs are cut off
LOG_BYTES = 10 * 1024**2
# Gets the server's address, and how machines join if they can.
ReadyCallback = Callable[[str, Invitation | None], None]


class StartupInterrupt(BaseException):
    """A signal arrived before the server was running."""


def serve(
    settings: ServerSettings,
    ready: ReadyCallback,
    nodes: int | None = None,
    gpus_per_node: int | None = None,
    *,
    adopts_storage: bool = False,
    as_service: bool = False,
    say: Callable[[str], None] = log.info,
) -> int | None:
    """Run a server until a signal arrives, and return that signal.

    ``ready`` is called once the server accepts requests. ``as_service``: systemd runs it. For the
    other arguments and for errors, see ``bootstrap.run_control_plane``.
    """
    run_control_plane = partial(
        bootstrap.run_control_plane,
        nodes=nodes,
        gpus_per_node=gpus_per_node,
        adopts_storage=adopts_storage,
        say=say,
    )
    with (
        _handle_stop_signals() as stop,
        open_server(settings, run_control_plane, as_service) as server,
    ):
        from api.pages.rendering import compile_templates

        compile_templates()
        stop.server = server.http
        ready(server.address, server.gate.invite() if settings.cluster_host else None)
        asyncio.run(server.http.serve(sockets=[server.listener]))
    return stop.received


@dataclass(frozen=True)
class OpenServer:
    """A server that listens. The kernel holds the first connections until ``http`` serves."""

    address: str
    control: bootstrap.ControlPlane  # all that stands behind the routes
    gate: JoinGate  # admits the machines that run `keepstep join`
    http: uvicorn.Server
    listener: socket.socket


@contextmanager
def open_server(
    settings: ServerSettings,
    run_control_plane: Callable[..., AbstractContextManager[bootstrap.ControlPlane]],
    as_service: bool = False,
) -> Iterator[OpenServer]:
    """Start all parts of a server, and publish its address in the state folder for clients.

    ``run_control_plane`` gets the settings and ``port_guards``.
    """
    prepare_state_dir(settings.state_dir)
    with ExitStack() as stack:
        stack.enter_context(server_record.hold_state_lock(settings.state_dir))
        if settings.cluster_host:
            # Other machines are to join, so fail now if they could not reach us at this address.
            resolve_host(settings.cluster_host)
        listener = stack.enter_context(_reserve_port(settings))
        settings = ensure_certificate(settings)
        _log_to_file(settings.state_dir / "server.log")
        # These sockets keep other users off our port. The built-in cluster gets them, and holds
        # them while the server is down.
        guard_fds = stack.enter_context(port_security.guard_port(listener))
        tls_options = _tls_options(settings)
        if not tls_options:
            _warn_if_open(listener)
        token = access_token(settings)
        address = _format_url(settings.host, listener, "https" if tls_options else "http")
        # Notifications need an address for their links.
        with_url = settings.model_copy(update={"public_url": settings.public_url or address})
        control = stack.enter_context(run_control_plane(with_url, port_guards=guard_fds))
        # Only now, so that Ray starts its workers while the routes load.
        from api.server.app import create_app

        find_cluster = partial(embedded_cluster.find_cluster, settings.state_dir)
        gate = JoinGate(settings, control, address, find_cluster, as_service)
        provider = OidcProvider(settings) if settings.oidc_issuer else None
        app = create_app(control, token, provider=provider, join_gate=gate)
        # uvicorn calls this callback at regular intervals.
        gc_timer = {"callback_notify": _collect_garbage, "timeout_notify": COLLECT_S}
        config = build_uvicorn_config(
            app, timeout_graceful_shutdown=DRAIN_S, **gc_timer, **tls_options
        )
        stay_responsive()
        _listen(listener)
        certificate = str(settings.tls_certificate.absolute()) if settings.tls_certificate else ""
        with server_record.publish_record(settings.state_dir, address, token, certificate):
            yield OpenServer(address, control, gate, uvicorn.Server(config), listener)


def build_uvicorn_config(app: ASGIApp, **options: Any) -> uvicorn.Config:
    """Return the uvicorn settings for ``app``, with further ``options``."""
    return uvicorn.Config(
        app,
        http="h11",
        ws="none",
        h11_max_incomplete_event_size=HEAD_BYTES,
        log_config=None,
        log_level="error",  # any client could flood the log with warnings
        access_log=False,
        server_header=False,
        # By default, uvicorn trusts the X-Forwarded headers of every local client, even of a job.
        proxy_headers=bool(os.environ.get("FORWARDED_ALLOW_IPS")),
        **options,
    )


async def _collect_garbage() -> None:
    """Free garbage. A quiet server may hold tens of MB before it reaches ``YOUNG_OBJECTS``."""
    gc.collect()


def stay_responsive() -> None:
    """Keep responses fast while the reconciler computes.

    Call this once, after all parts of the server exist.
    """
    # These objects live forever. Scanning them again would delay responses by 70 ms per garbage
    # collection.
    gc.collect()
    gc.freeze()
    # With the default of 700, the objects of one large page survive long enough to cause full
    # collections, 50 ms each.
    gc.set_threshold(YOUNG_OBJECTS)
    # A response needs the interpreter lock a dozen times, and may wait this long for the reconciler
    # each time.
    sys.setswitchinterval(SWITCH_INTERVAL_S)


class _StopHandler:
    """Stops the ``server`` on a signal, or raises StartupInterrupt while there is none.

    uvicorn handles the signals itself while it runs, and repeats them when it has stopped.
    """

    server: uvicorn.Server | None = None
    received: int | None = None

    def __call__(self, number: int, _frame: object) -> None:
        if self.server is None:
            raise StartupInterrupt
        self.received = number
        self.server.should_exit = True


@contextmanager
def _handle_stop_signals() -> Iterator[_StopHandler]:
    stop = _StopHandler()
    previous_handlers = {
        number: signal.signal(number, stop) for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield stop
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


@contextmanager
def _reserve_port(settings: ServerSettings) -> Iterator[socket.socket]:
    """Yield a socket that is bound to the server's port, but does not listen yet.

    We bind early in the start, so that a port in use is reported at once. Port sharing is
    SO_REUSEADDR. Raises SettingsError.
    """
    with _explain_listen_errors(settings.host, settings.port):
        family, _, _, _, address = socket.getaddrinfo(
            settings.host, settings.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        # asyncio turns Nagle's algorithm off only for sockets that name their protocol.
        listener = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        # The request of a client that has vanished must not count against its user forever.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, True)
        # Closed connections of a previous server must not keep us from binding.
        _set_port_sharing(listener, shared=True)
        try:
            port_security.bind_beside_guards(listener, address)
            # We listen only much later. With sharing on, another user could do so first.
            _set_port_sharing(listener, shared=False)
        except OSError:
            listener.close()
            raise
    with listener:
        yield listener


def _listen(listener: socket.socket) -> None:
    """Listen on the socket from ``_reserve_port``. Raises SettingsError if another server does."""
    # Closed connections of a previous server may still hold the port.
    _set_port_sharing(listener, shared=True)
    with _explain_listen_errors(*listener.getsockname()[:2]):
        listener.listen()
        port_security.refuse_other_listeners(listener)


@contextmanager
def _explain_listen_errors(host: str, port: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SettingsError(
            f"cannot listen on {host}:{port} ({error.strerror}); "
            "choose another with --port, or 0 for a free one",
            field="port",
        ) from error


def _set_port_sharing(listener: socket.socket, shared: bool) -> None:
    """Allow or forbid other sockets on this port that do not listen, such as closed connections of
    a previous server.
    """
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, shared)


def _tls_options(settings: ServerSettings) -> dict[str, Any]:
    """Return uvicorn's options for TLS; none if it is off. Raises SettingsError."""
    if settings.tls_certificate is None:
        return {}
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        # Without a password argument, OpenSSL would prompt for that of an encrypted key.
        context.load_cert_chain(settings.tls_certificate, settings.tls_key, password="")
    except OSError as error:
        text = (
            f"cannot be used with its key ({error}); "
            "give both in PEM format, and the key without a password"
        )
        raise SettingsError(text, field="tls_certificate") from error
    return {"ssl_context_factory": lambda _config, _default: context}


def _warn_if_open(listener: socket.socket) -> None:
    """Warn if a server without TLS can be reached from other machines."""
    host = listener.getsockname()[0]
    if not ip_address(host).is_loopback:
        warning = (
            f"the server listens on {host} without TLS, so anyone in this network can read the "
            "token. Set tls_certificate, or listen on 127.0.0.1 behind a proxy with TLS: "
            "see docs/how-to/security.md"
        )
        log.warning(warning)
        print(f"warning: {warning}", file=sys.stderr, flush=True)


def _format_url(host: str, listener: socket.socket, scheme: str) -> str:
    """Return the server's URL for clients. A wildcard host becomes the loopback address."""
    port = listener.getsockname()[1]
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    if ":" in host:  # a URL has an IPv6 address in brackets
        host = f"[{host}]"
    return f"{scheme}://{host}:{port}"


class JsonLineFormatter(JsonFormatter):
    """Writes one JSON object per line: at (UTC), level, logger, message, exc_info, and if known
    job, attempt, generation, rank.
    """

    def __init__(self) -> None:
        super().__init__(
            "{levelname}{name}{message}",
            style="{",
            timestamp="at",
            rename_fields={"levelname": "level", "name": "logger"},
        )

    def process_log_record(self, log_data: dict[str, Any]) -> dict[str, Any]:
        return {
            name: value
            for name, value in super().process_log_record(log_data).items()
            if value is not None
        }


class PrivateLogHandler(logging.handlers.RotatingFileHandler):
    """A log file that only its owner can read."""

    def _open(self) -> TextIOWrapper:
        return open(self.baseFilename, "a", encoding=self.encoding, opener=private_opener)


def _log_to_file(path: Path) -> None:
    handler = PrivateLogHandler(path, maxBytes=LOG_BYTES, backupCount=2, encoding="utf-8")
    handler.setFormatter(JsonLineFormatter())
    root = logging.getLogger()
    root.addHandler(handler)
    root.setLevel(logging.INFO)
