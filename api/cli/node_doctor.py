"""The findings of `keepstep doctor` about nodes: all of them on the server, and its own on a
machine that has joined.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from api.cli.service import systemd, units
from api.joining import membership
from keepstep.client.errors import SettingsError
from keepstep.common.formatting.units import format_names
from orchestrator import maintenance
from orchestrator.cluster.existing_cluster import check_reachable
from orchestrator.cluster.node_survey import survey_nodes
from orchestrator.cluster.processes import embedded_cluster
from orchestrator.errors import Unavailable
from orchestrator.nodes.model.names import HEAD
from orchestrator.settings import ServerSettings
from orchestrator.storage.location_check import MARKERS_FOLDER
from workers.health.admission import AdmissionError, Finding, run_check
from workers.health.inspector import examine_machine
from workers.health.storage_proof import StorageUnusable, build_not_shared_error, require_writable

MAX_ROWS = 3  # for each check and outcome, and one more for all other nodes
LOST = Finding(
    "answer",
    False,
    "it has left the cluster",
    "start it again, or see `keepstep node get NODE` if it is gone for good",
)
SHUT_DOWN = Finding("answer", True, "not checked, because it was shut down")


@dataclass(frozen=True)
class NodesFinding(Finding):
    """One result that all of ``nodes`` have. ``detail`` has the numbers of the first."""

    nodes: tuple[str, ...] = ()


def examine_nodes(settings: ServerSettings) -> list[Finding]:
    """Check all nodes of the server's cluster.

    Returns nothing if the built-in cluster does not run.
    """
    try:
        if settings.ray_address is not None:
            findings = survey_nodes(settings.ray_address, {}, settings.storage)
        elif (cluster := embedded_cluster.find_cluster(settings.state_dir)) is not None:
            findings = survey_nodes(cluster.address, cluster.ray_variables, settings.storage)
            # The head's machine is also listed as a node, so keep only the head's problems.
            findings = [
                (name, finding) for name, finding in findings if name != HEAD or not finding.ok
            ]
        else:
            return []
        # The survey reaches only live nodes, so also report those that the server lists, but that
        # are gone.
        absent = find_absent_nodes(settings, {name for name, _ in findings})
    except (Unavailable, SettingsError, OSError) as error:
        return [
            Finding(
                "nodes",
                ok=False,
                detail=f"not checked: {error}",
                remedy="run this beside a running server, with its user and its variables. "
                "All machines need the same versions of Ray and Python",
            )
        ]
    return group_findings([*absent, *findings])


def find_absent_nodes(
    settings: ServerSettings, present: Collection[str]
) -> list[tuple[str, Finding]]:
    """Return (node name, finding) for each node that the server lists, but that is not ``present``.

    Raises SettingsError, Unavailable.
    """
    absent = (record for record in maintenance.list_workers(settings) if record.name not in present)
    return sorted((record.name, SHUT_DOWN if record.is_shut_down else LOST) for record in absent)


def group_findings(node_findings: Iterable[tuple[str, Finding]]) -> list[Finding]:
    """Merge (node name, finding) pairs into a few rows for each check.

    Findings whose texts differ only in numbers share a row.
    """
    # (name of the check, whether it passed) -> text without numbers -> pairs
    outcomes: dict[tuple[str, bool], dict[str, list[tuple[str, Finding]]]] = {}
    for node, finding in node_findings:
        groups_by_text = outcomes.setdefault((finding.name, finding.ok), {})
        text_without_numbers = re.sub(r"\d+", "", finding.sentence)
        groups_by_text.setdefault(text_without_numbers, []).append((node, finding))
    rows: list[Finding] = []
    for _, groups_by_text in sorted(outcomes.items()):
        largest_first = sorted(groups_by_text.values(), key=len, reverse=True)
        rows += [_merge_into_row(group) for group in largest_first[:MAX_ROWS]]
        remainder = [pair for group in largest_first[MAX_ROWS:] for pair in group]
        if remainder:
            rows.append(_merge_into_row(remainder))
    return rows


def _merge_into_row(group: Sequence[tuple[str, Finding]]) -> NodesFinding:
    """Merge (node name, finding) pairs into one row, which shows the first finding.

    If the findings differ, the row says which node that one is from.
    """
    names = tuple(dict.fromkeys(name for name, _ in group))
    _, first = group[0]
    listed = format_names(names)
    example = "" if all(finding == first for _, finding in group) else f". On {names[0]}"
    return NodesFinding(
        f"node {first.name}", first.ok, f"{listed}{example}: {first.detail}", first.remedy, names
    )


def has_joined(settings: ServerSettings) -> bool:
    return (settings.state_dir / membership.FILE).exists()


def examine_member(settings: ServerSettings) -> list[Finding]:
    """Check a machine that has joined a cluster.

    Such a machine has no login for the server, so no check asks the server. Raises SettingsError.
    """
    member = membership.load_membership(settings.state_dir)
    systemd.adopt_environment(units.NODE, settings.state_dir)  # such as the credentials of a bucket
    return [
        run_check("node", _check_running, settings),
        run_check("cluster", _check_head, member.head),
        run_check("storage", _check_mount, member.storage),
        *examine_machine(member.machine.gpus),
    ]


def _check_running(settings: ServerSettings) -> str:
    """Check that this machine's node runs, which is the case if ``require_no_node`` refuses."""
    try:
        membership.require_no_node(settings.state_dir)
    except SettingsError:
        return (
            "`keepstep join` runs. To compare versions, clock, ports and storage, "
            "run `keepstep doctor` on the server"
        )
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


def _check_mount(url: str) -> str:
    try:
        require_writable(f"{url.rstrip('/')}/{MARKERS_FOLDER}")
    except StorageUnusable as error:
        raise build_not_shared_error(url, str(error)) from None
    return f"{url} is writable. Only the server can verify that it is shared"
