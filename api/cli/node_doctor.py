"""The findings of `keepstep doctor` about nodes: all of them on the server, and its own on a
machine that has joined.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from api.cli.service import systemd, units
from api.joining import membership
from api.joining.join_client import check_mount
from keepstep.client.client import Client
from keepstep.client.discovery import MEMBERSHIP_FILE, read_server_record
from keepstep.client.errors import ClientError, SettingsError
from keepstep.common.formatting.units import format_names
from keepstep.schemas import Node
from orchestrator.cluster.existing_cluster import check_reachable
from orchestrator.errors import Unavailable
from orchestrator.settings import ServerSettings, access_token
from workers.health.admission import AdmissionError, Finding, check_shared_memory, run_check
from workers.health.inspector import examine_machine
from workers.system.ray_tls import list_local_hosts


@dataclass(frozen=True)
class NodesFinding(Finding):
    """The status that all of ``nodes`` have."""

    nodes: tuple[str, ...] = ()


def examine_nodes(settings: ServerSettings) -> list[Finding]:
    """Report what the server knows about its nodes, and check this machine if it is one of them.

    Returns nothing if no server runs on the state folder.
    """
    record = read_server_record(settings.state_dir)
    if record is None or not record.is_running:
        return []
    try:
        token = record.token or access_token(settings)
        with Client(record.address, token, state_dir=settings.state_dir) as client:
            nodes = client.nodes()
            alarms = client.cluster()["alarms"]
    except ClientError as error:
        return [Finding("nodes", False, f"not checked: {error}", "see server.log")]
    if any(node["stale"] for node in nodes):
        return [Finding("nodes", False, "the server cannot reach its cluster", "see server.log")]
    local_hosts = list_local_hosts()
    local_gpus = [node["gpus"] for node in nodes if node["address"] in local_hosts]
    return [
        *(examine_machine(sum(local_gpus)) if local_gpus else ()),
        *summarize_nodes(nodes),
        *(Finding("alarm", False, alarm["message"]) for alarm in alarms),
    ]


def summarize_nodes(nodes: Sequence[Node]) -> list[NodesFinding]:
    """Return a finding for each status of nodes, which explains the first node that has it."""
    groups: dict[tuple[bool, str], list[Node]] = {}
    for node in nodes:
        groups.setdefault((_is_well(node), node["status"]), []).append(node)
    findings = []
    for (is_well, status), group in sorted(groups.items()):
        names = tuple(dict.fromkeys(node["name"] for node in group))
        example = next((node for node in group if node["why"]), None)
        detail = format_names(names)
        if example:
            where = f". On {example['name']}" if len(names) > 1 else ""
            detail += f"{where}: {example['why']}"
        remedy = None if is_well else "`keepstep node list` says what to do"
        findings.append(NodesFinding(f"{status} nodes", is_well, detail, remedy, names))
    return findings


def _is_well(node: Node) -> bool:
    """Return whether the node is healthy, or out of service on purpose."""
    was_shut_down = node["state"] == "UNREACHABLE" and node["status"] == "drained"
    return was_shut_down or not (node["needs_action"] or node["status"] == "warning")


def has_joined(settings: ServerSettings) -> bool:
    return (settings.state_dir / MEMBERSHIP_FILE).exists()


def examine_member(settings: ServerSettings) -> list[Finding]:
    """Check a machine that has joined a cluster.

    Such a machine has no login for the server, so no check asks the server. Raises SettingsError.
    """
    member = membership.load_membership(settings.state_dir)
    systemd.adopt_environment(units.NODE, settings.state_dir)  # such as the credentials of a bucket
    return [
        run_check("node", _check_running, settings),
        run_check("cluster", _check_head, member.head),
        run_check("storage", check_mount, member.storage),
        run_check("shared memory", check_shared_memory),
        *examine_machine(member.machine.gpus),
    ]


def _check_running(settings: ServerSettings) -> str:
    """Check that this machine's node runs, which is the case if ``require_no_node`` refuses."""
    try:
        membership.require_no_node(settings.state_dir)
    except SettingsError:
        return "`keepstep join` runs. To see its health, run `keepstep doctor` on the server"
    raise AdmissionError(
        "this machine has joined a cluster, but its node does not run",
        "run `keepstep join`, or start keepstep-node.service",
    )


def _check_head(address: str) -> str:
    try:
        check_reachable(address)
    except Unavailable as error:
        raise AdmissionError(
            str(error), "start `keepstep up` on the first machine, and check the firewall"
        ) from error
    return f"the head at {address} accepts connections"
