"""The server's side: issues join tokens, checks the machines that bring one, and gives them Ray's
token.

Ray's token is the secret that lets a machine into the cluster. A join token carries a pin, the hash
of the server's public key, by which the machine recognizes the server.

- A join token stands for no user, so no other route accepts it. It ends with the admin's token that
  has created it.
- Ray's token leaves only over TLS, and only after the audit log has an entry.
- The server connects only to the address from which the request came, and sends nothing there.
"""

import asyncio
import shlex
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import cast

from cryptography import x509
from fastapi.concurrency import run_in_threadpool
from starlette.requests import Request

from api.http import threads
from api.http.formats import format_utc
from api.joining import protocol
from api.joining.protocol import LIFETIME_S, JoinToken, compute_pin, parse_token
from keepstep.schemas import Invitation
from orchestrator.accounts.model import FIRST_ADMIN, AuditRecord
from orchestrator.accounts.principal import Principal, first_admin
from orchestrator.bootstrap import ControlPlane
from orchestrator.cluster.existing_cluster import split_address
from orchestrator.cluster.processes.cluster_record import ClusterRecord
from orchestrator.errors import RefusedError, Unavailable
from orchestrator.nodes.model.node import Node, NodeState
from orchestrator.settings import ServerSettings, access_token
from workers.health import admission
from workers.health.admission import AdmissionError, run_check

ON_LOOPBACK = (
    "this cluster is closed to other machines; "
    "stop the server, and run `keepstep up --host ADDRESS` with its machine's address"
)
EXTERNAL = (
    "this server uses an existing Ray cluster; "
    "add machines with the tool that has started it, or with `keepstep worker`"
)
WITHOUT_TLS = (
    "the cluster's secret needs TLS; run `keepstep up --host ADDRESS`, "
    "and connect to it without a proxy"
)
PROBE_PORTS_S = 60.0  # they stay open this long after the latest request
THREADS = threads.Lane("join", "server")


class JoinTokenError(Exception):
    """The text says why, without the token."""


def read_pin(certificate: Path) -> str:
    """Return the hash of the certificate's public key, by which a join token knows the server."""
    return compute_pin(x509.load_pem_x509_certificates(certificate.read_bytes())[0])


def make_invitation(url: str, token: JoinToken, as_service: bool) -> Invitation:
    """Build the invitation with the `keepstep join` command for ``token``.

    ``as_service``: the server runs as a systemd service, so its nodes should too.
    """
    command = ["keepstep", "join", url, "--token", token.text]
    if as_service:
        command.append("--service")
    return {
        "command": shlex.join(command),
        "url": url,
        "token": token.text,
        "expires_at": format_utc(token.expires_at),
    }


class JoinGate:
    """Issues join tokens, and decides which machines may join.

    ``url``: the server's own. ``find_cluster``: returns the embedded cluster, if it runs.
    """

    def __init__(
        self,
        settings: ServerSettings,
        control: ControlPlane,
        url: str,
        find_cluster: Callable[[], ClusterRecord | None],
        as_service: bool = False,
    ) -> None:
        self._settings = settings
        self._control = control
        self._url = url
        self._find_cluster = find_cluster
        self._as_service = as_service
        self._server_token = access_token(settings)
        self._probe_ports = _ProbePorts()
        self._pin = ""
        # The server loads its certificate once, at its start. Read the pin now too, because a
        # renewal may replace the file.
        if settings.cluster_host and settings.tls_certificate:
            self._pin = read_pin(settings.tls_certificate)

    def require_open(self, scheme: str = "https") -> None:
        """Raise RefusedError unless machines can join. ``scheme`` is that of the request's URL.

        Joining needs an embedded cluster that listens beyond loopback (``cluster_host``), and TLS.
        """
        if self._settings.cluster_host is None:
            raise RefusedError(
                "cannot_join", EXTERNAL if self._settings.ray_address else ON_LOOPBACK
            )
        if not self._pin or scheme != "https":
            raise RefusedError("cannot_join", WITHOUT_TLS)

    def invite(self, lifetime_s: float = LIFETIME_S, issuer: str = "") -> Invitation:
        """Return an invitation with a new join token.

        ``issuer``: see JoinToken. Raises RefusedError.
        """
        self.require_open()
        expires_at = int(self._control.clock.now() + lifetime_s)
        token = JoinToken(self._pin, expires_at, issuer).sign(self._server_token)
        return make_invitation(self._url, token, self._as_service)

    async def find_issuer(self, text: str) -> Principal:
        """Return the admin who has created a join token. Raises JoinTokenError, Unavailable."""
        token = parse_token(text)
        if token is None or not token.is_signed_by(self._server_token) or token.pin != self._pin:
            raise JoinTokenError("the join token is wrong")
        if token.expires_at <= self._control.clock.now():
            raise JoinTokenError(f"the join token expired at {format_utc(token.expires_at)}")
        # ``token.issuer`` is the id of the admin's token, which may have been revoked since.
        if token.issuer:
            issuer = await run_in_threadpool(self._control.services.users.by_token_id, token.issuer)
        else:  # it was created with the server's own token
            issuer = first_admin(FIRST_ADMIN)
        if issuer is None or not issuer.is_admin:
            raise JoinTokenError(
                "the join token has ended with the rights of the admin who created it"
            )
        return issuer

    async def describe(self) -> protocol.ServerFacts:
        """Return what a joining machine needs for its checks. Raises Unavailable."""
        head = (await THREADS.run_with_timeout(self._running_cluster)).address
        versions = await THREADS.run_with_timeout(admission.local_versions)
        head_host, _ = split_address(head)
        # The machine connects to these ports to test the firewall.
        ports = self._probe_ports.open(head_host)
        return protocol.ServerFacts(
            versions=versions,
            head=head,
            ports=ports,
            storage=self._settings.storage,
            time=time.time(),
        )

    def decide(
        self, request: protocol.JoinRequest, caller: str, issuer: Principal
    ) -> protocol.JoinVerdict:
        """Decide whether a machine may join: run the server's checks, and audit the outcome.

        The verdict has Ray's token only if all checks have passed, on both sides.
        ``caller``: the address from which the request came. Raises Unavailable.
        """
        cluster = self._running_cluster()
        # Each node as Ray last listed it.
        nodes = [view.record.seen for view in self._control.services.nodes.nodes()]
        findings = [
            run_check("ports", _check_server_reaches_machine, request, caller),
            run_check("name", _check_is_new, request, nodes),
        ]
        problems = [finding for finding in findings if not finding.ok]
        failed_checks = sorted({*request.failed_checks, *(finding.name for finding in problems)})
        entry = AuditRecord(
            self._control.clock.now(),
            issuer.user,
            "NodeJoin",
            request.name,
            detail=f"failed checks: {', '.join(failed_checks)}"
            if failed_checks
            else "passed all checks",
            address=caller,
            token=issuer.token_id or "",
            status=409 if failed_checks else 200,
        )
        self._control.store.audit.add(entry)
        return protocol.JoinVerdict(
            problems=[finding.sentence for finding in problems],
            checks=[finding.name for finding in problems],
            ray_token=None if failed_checks else cluster.token,
        )

    def _running_cluster(self) -> ClusterRecord:
        cluster = self._find_cluster()
        if cluster is None:
            raise Unavailable("the cluster is restarting")
        return cluster


def get_join_gate(request: Request) -> JoinGate:
    """Return the gate of the server that answers ``request``.

    Raises RefusedError if it has none.
    """
    if request.app.state.join_gate is None:
        raise RefusedError("cannot_join", ON_LOOPBACK)
    return cast(JoinGate, request.app.state.join_gate)


def _check_server_reaches_machine(request: protocol.JoinRequest, caller: str) -> str:
    """Check that no NAT hides the machine, and that the server can connect to its test ports."""
    if request.address != caller:
        remedy = (
            "connect both to one network or VPN without NAT, "
            "and name this machine's address there with --address"
        )
        raise AdmissionError(
            f"this machine has the address {request.address}, but the server sees it as {caller}",
            remedy,
        )
    return admission.check_ports(caller, request.ports, "the server")


def _check_is_new(request: protocol.JoinRequest, nodes: Sequence[Node]) -> str:
    """Check that no ready node has the joining machine's address or name."""
    ready_nodes = [node for node in nodes if node.state is NodeState.READY]
    same_address = next((node for node in ready_nodes if node.address == request.address), None)
    if same_address:
        raise AdmissionError(
            f"this machine is in the cluster already, as node {same_address.name}",
            "stop its `keepstep join` first",
        )
    same_name = next((node for node in ready_nodes if node.name == request.name), None)
    if same_name:
        raise AdmissionError(
            f"the machine at {same_name.address} already has the name {request.name}",
            "choose another with --name",
        )
    return "the name is free"


class _ProbePorts:
    """Random ports with which machines test the firewall.

    All machines share them. Use this in the event loop.
    """

    def __init__(self) -> None:
        self._listeners = ExitStack()
        self._ports: list[int] = []
        self._close_timer: asyncio.TimerHandle | None = None

    def open(self, host: str) -> list[int]:
        """Return the ports, and keep them open for another ``PROBE_PORTS_S``."""
        if self._close_timer is None:
            self._ports = self._listeners.enter_context(admission.listen_on_test_ports(host))
        else:
            self._close_timer.cancel()
        self._close_timer = asyncio.get_running_loop().call_later(PROBE_PORTS_S, self._close)
        return self._ports

    def _close(self) -> None:
        self._listeners.close()
        self._close_timer = None
