"""The joining machine's side: runs all checks, and gets Ray's token if they pass.

The join token goes only to the server that has issued it. It has a pin, which is the hash of that
server's public key. The client trusts only this key, and no certificate authority. ``http.client``
uses no proxy, and follows no redirect.

The checks leave nothing on the machine. Afterwards it saves its membership. That includes Ray's
token, so only its owner can read the file.
"""

import json
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import urlsplit

from cryptography import x509
from pydantic import BaseModel, Field, ValidationError

from api.joining import protocol
from api.joining.protocol import GET_A_NEW_LINE, compute_pin, parse_token
from keepstep.client.discovery import MEMBERSHIP_FILE
from keepstep.client.errors import ApiError, BadInput, ServerDown, SettingsError
from keepstep.schemas import FieldProblem
from orchestrator.cluster.existing_cluster import split_address
from orchestrator.cluster.processes.capacity import machine_name, read_machine_id
from orchestrator.cluster.processes.ray_node import MachineOptions
from orchestrator.state_folder import prepare_state_dir
from orchestrator.storage.checks import MARKERS_FOLDER
from workers.health import admission, storage_proof
from workers.health.admission import AdmissionError, Finding, run_check
from workers.system.private_files import lock_file, replace_private
from workers.system.ray_tls import list_local_hosts

LOCK = "node.lock"


class StoredMembership(BaseModel):
    """What a machine saves so that it can rejoin its cluster.

    ``head``: Ray's host:port. ``storage``: the cluster's folder or URL. ``machine``: the options of
    `keepstep join`.
    """

    head: str
    ray_token: str = Field(repr=False)
    storage: str
    machine: MachineOptions
    # Either may change at a boot: a cloud renames its hosts, and a machine without a disk gets a
    # new id.
    host_name: str = Field(default_factory=socket.gethostname)
    machine_id: str = Field(default_factory=read_machine_id)

    @property
    def ray_variables(self) -> dict[str, str]:
        return {"RAY_USE_TLS": "1", "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": self.ray_token}


def save_membership(state_dir: Path, membership: StoredMembership) -> None:
    """Replace the membership atomically. Raises SettingsError."""
    with hold_node_lock(state_dir):
        replace_private(state_dir / MEMBERSHIP_FILE, membership.model_dump_json().encode())


def load_membership(state_dir: Path) -> StoredMembership:
    """Read this machine's saved membership. Raises SettingsError."""
    try:
        member = StoredMembership.model_validate_json((state_dir / MEMBERSHIP_FILE).read_bytes())
    except FileNotFoundError:
        raise SettingsError(
            f"this machine has not joined a cluster with the state folder {state_dir}; "
            f"{GET_A_NEW_LINE}"
        ) from None
    except ValidationError:  # its text would show the token
        raise SettingsError(
            f"{state_dir / MEMBERSHIP_FILE} is damaged, so this machine must join again; "
            f"{GET_A_NEW_LINE}"
        ) from None
    # The folder may be shared between machines. A host name or a machine id may change at a boot,
    # so the file is another machine's only if both differ.
    if member.host_name != socket.gethostname() and member.machine_id != read_machine_id():
        raise SettingsError(
            f"{state_dir / MEMBERSHIP_FILE} belongs to the machine {member.host_name}. "
            "This one must join by itself, with its own --state-dir if they share that folder; "
            f"{GET_A_NEW_LINE}"
        )
    return member


@contextmanager
def hold_node_lock(state_dir: Path) -> Iterator[None]:
    """Create the state folder, and hold its lock for a node. Raises SettingsError."""
    prepare_state_dir(state_dir)
    with lock_file(state_dir / LOCK) as locked:
        if not locked:
            remedy = "stop it first, or choose another --state-dir if it runs on another machine"
            raise SettingsError(
                f"`keepstep join` already runs with the state folder {state_dir}; {remedy}"
            )
        yield


def require_no_node(state_dir: Path) -> None:
    """Raise SettingsError if a node runs with this state folder. Creates nothing."""
    if (state_dir / LOCK).exists():
        with hold_node_lock(state_dir):
            pass


CONNECT_S = 10.0
ANSWER_S = 60.0


class _PinnedConnection(HTTPSConnection):
    """An HTTPS connection that trusts only the public key whose hash is ``pin``."""

    def __init__(self, host: str, port: int, pin: str, source: str | None) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # Turn off the usual checks of the certificate, because ``connect`` compares its key with
        # the pin instead. The handshake still proves that the server holds the private key.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        super().__init__(
            host,
            port,
            timeout=CONNECT_S,
            source_address=(source, 0) if source else None,
            context=context,
        )
        self._pin = pin

    def connect(self) -> None:
        super().connect()
        certificate = x509.load_der_x509_certificate(self.sock.getpeercert(binary_form=True) or b"")
        if compute_pin(certificate) != self._pin:
            problem = (
                f"the certificate of {self.host} does not match the token, "
                "so the token was not sent"
            )
            raise BadInput(
                f"{problem}; connect without a proxy, or {GET_A_NEW_LINE}", field="--token"
            )
        self.sock.settimeout(ANSWER_S)


class PinnedServer:
    """Sends requests to the server that a `keepstep join URL --token TOKEN` command names.

    Raises BadInput. Its text repeats neither argument, because the user may have swapped them.
    """

    def __init__(self, url: str, token: str) -> None:
        self._host, self._port = _split_url(url)
        parsed = parse_token(token)
        if parsed is None:
            raise BadInput(
                f"{'is cut off, or is not a join token' if token else 'is missing'}; "
                f"{GET_A_NEW_LINE}",
                field="--token",
            )
        self._token = parsed

    def post[Answer: BaseModel](
        self,
        path: str,
        body: BaseModel | None,
        answer_type: type[Answer],
        source: str | None = None,
    ) -> Answer:
        """Post a request, from the address ``source`` if there is one.

        Raises ApiError, BadInput, ServerDown.
        """
        place = f"port {self._port} of {self._host}"
        headers = {
            "Authorization": f"Bearer {self._token.text}",
            "Content-Type": "application/json",
        }
        try:
            with closing(
                _PinnedConnection(self._host, self._port, self._token.pin, source)
            ) as connection:
                connection.request(
                    "POST", path, body.model_dump_json().encode() if body else b"", headers
                )
                response = connection.getresponse()
                if response.status != 200:
                    raise ApiError(json.load(response))
                return answer_type.model_validate_json(response.read())
        # Something has answered, but not with TLS, HTTP or the expected JSON.
        except ssl.SSLError, HTTPException, ValueError:
            raise BadInput(
                f"{place} does not answer like a KeepStep server with HTTPS; {GET_A_NEW_LINE}",
                field="URL",
            ) from None
        except OSError as error:
            remedy = (
                "check that `keepstep up --host` runs there, and open that port in your firewall"
            )
            # With ``nothing_listens``, the message would add advice on how to start a server.
            raise ServerDown(
                f"this machine cannot connect to {place} ({error.strerror or error}); {remedy}",
                nothing_listens=False,
            ) from None


def _split_url(url: str) -> tuple[str, int]:
    refusal = BadInput(
        "must have the form https://HOST:PORT, because the cluster's secret needs TLS; "
        f"{GET_A_NEW_LINE}",
        field="URL",
    )
    try:
        parts = urlsplit(url)
        port = parts.port or 443
    except ValueError:
        raise refusal from None
    if parts.scheme != "https" or not parts.hostname:
        raise refusal
    return parts.hostname, port


def request_membership(url: str, token: str, machine: MachineOptions) -> StoredMembership:
    """Run the checks for joining, ask the server to admit this machine, and return the result.

    Raises SettingsError with a line for each failed check, and as ``PinnedServer``.
    """
    server = PinnedServer(url, token)
    # The server's clock should read between the sending of this request and its answer.
    sent_at = time.time()
    facts = server.post(protocol.FACTS, None, protocol.ServerFacts)
    clock_finding = run_check("clock", admission.check_clock, sent_at, facts.time, time.time())
    head_host, _ = split_address(facts.head)
    if head_host in list_local_hosts():
        raise SettingsError(
            "this machine runs the server, so it is in the cluster already; "
            "run this line on the other machines"
        )

    findings = [*_check_machine(facts, machine), clock_finding]
    failed = [finding for finding in findings if not finding.ok]
    # The membership stores the name, because a cloud may rename the host with each new address.
    name = machine.name or machine_name()
    try:
        address = _find_own_address(facts.head, machine.address)
        # Send the request even if a check has failed, so that the user also learns the server's
        # problems. The server connects to ``ports`` to test the firewall.
        with admission.listen_on_test_ports(address) as ports:
            failed_names = [finding.name for finding in failed]
            request = protocol.JoinRequest(
                name=name, address=address, ports=ports, failed_checks=failed_names
            )
            verdict = server.post(protocol.JOIN, request, protocol.JoinVerdict, source=address)
    except AdmissionError as problem:
        # We cannot use our address, so the server was not asked. Report that like a refusal.
        verdict = protocol.JoinVerdict(
            problems=[f"{problem}; {problem.remedy}"], checks=["address"], ray_token=None
        )
    if verdict.ray_token is None:
        sentences = {finding.name: finding.sentence for finding in failed}
        pairs = [*sentences.items(), *zip(verdict.checks, verdict.problems, strict=False)]
        raise SettingsError(*(FieldProblem(field=name, message=text) for name, text in pairs))
    return StoredMembership(
        head=facts.head,
        ray_token=verdict.ray_token,
        storage=facts.storage,
        machine=replace(machine, name=name),
    )


def _check_machine(facts: protocol.ServerFacts, machine: MachineOptions) -> list[Finding]:
    """Run the checks that compare this machine with the server's ``facts``, and its local ones."""
    host, port = split_address(facts.head)
    return [
        run_check("versions", admission.check_versions, facts.versions),
        # This comes before the slow checks, because the server soon closes its test ports.
        run_check("ports", admission.check_ports, host, [port, *facts.ports]),
        run_check("storage", check_mount, facts.storage),
        run_check("shared memory", admission.check_shared_memory),
        run_check("GPUs", admission.check_gpus, machine.gpus),
    ]


def check_mount(url: str) -> str:
    """Check that this machine can write to the storage, and that the storage is mounted.

    A copy would pass. The server finds that out before it gives the node a job.
    """
    try:
        storage_proof.require_writable(f"{url.rstrip('/')}/{MARKERS_FOLDER}")
    except storage_proof.StorageUnusable as error:
        raise storage_proof.build_not_shared_error(url, str(error)) from None
    return f"{url} is writable"


def _find_own_address(head: str, given_address: str | None) -> str:
    """Return the address from which this machine reaches the head.

    Connecting a UDP socket finds the route, but sends no packet. Raises AdmissionError.
    """
    host, port = split_address(head)
    try:
        with socket.socket(
            socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM
        ) as probe:
            probe.bind((given_address or "", 0))
            probe.connect((host, port))
            return str(probe.getsockname()[0])
    except OSError as error:
        source = given_address or "any address"
        problem = f"this machine cannot reach {host} from {source} ({error.strerror})"
        raise AdmissionError(
            problem, "name its address in the server's network with --address"
        ) from None
