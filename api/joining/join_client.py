"""The joining machine's side: runs all checks, and gets Ray's token if they pass.

This leaves nothing on the machine.
"""

from __future__ import annotations

import socket
import time
from dataclasses import replace

from api.joining import messages
from api.joining.membership import StoredMembership
from api.joining.pinned_server import PinnedServer
from keepstep.client.errors import SettingsError
from keepstep.schemas import FieldProblem
from orchestrator.cluster.existing_cluster import split_address
from orchestrator.cluster.processes.capacity import machine_name
from orchestrator.cluster.processes.ray_node import MachineOptions
from orchestrator.storage.location_check import MARKERS_FOLDER
from workers.health import admission, storage_proof
from workers.health.admission import AdmissionError, Finding, run_check
from workers.system.ray_tls import list_local_hosts


def request_membership(url: str, token: str, machine: MachineOptions) -> StoredMembership:
    """Run the checks for joining, ask the server to admit this machine, and return the result.

    Raises SettingsError with a line for each failed check, and as ``PinnedServer``.
    """
    server = PinnedServer(url, token)
    # The server's clock should read between the sending of this request and its answer.
    sent_at = time.time()
    facts = server.post(messages.FACTS, None, messages.ServerFacts)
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
            request = messages.JoinRequest(
                name=name, address=address, ports=ports, failed_checks=failed_names
            )
            verdict = server.post(messages.JOIN, request, messages.JoinVerdict, source=address)
    except AdmissionError as problem:
        # We cannot use our address, so the server was not asked. Report that like a refusal.
        verdict = messages.JoinVerdict(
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


def _check_machine(facts: messages.ServerFacts, machine: MachineOptions) -> list[Finding]:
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
