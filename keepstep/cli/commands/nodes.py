"""The commands about the cluster: the group `node`, and `status`, which says whether to act."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keepstep.cli import show
from keepstep.cli.commands.options import AsJson, StateDir, connect
from keepstep.client.client import POLL_S, Client
from keepstep.client.errors import BadInput, ServerDown
from keepstep.common.formatting import format_names

if TYPE_CHECKING:
    from keepstep.schemas import Alarm, Check, Condition, Invitation, Node, Status, StatusItem


node = typer.Typer(
    help="See how the nodes are, and take them out or back.",
    no_args_is_help=True,
    rich_markup_mode=None,
)
NodeArgument = Annotated[str, typer.Argument(metavar="NODE", help="Node name or id.")]
NodeReasonOption = Annotated[
    str,
    typer.Option(
        "-r", "--reason", help="Why you do this. It goes into the history, with your name."
    ),
]
NoWaitOption = Annotated[
    bool, typer.Option("-d", "--detach", help="Return at once instead of waiting.")
]
MAX_EXPLAINED_NODES = 10  # below the list
MAX_HISTORY_EVENTS = 20


@node.command("list")
def nodes(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """List the nodes, and explain those that are not healthy."""
    client = connect(state_dir)
    workers = client.nodes()
    if as_json:
        show.print_json_items(workers)
        return
    _print_node_table(workers)
    # A machine with several workers is explained once.
    unhealthy_by_name = {
        worker["name"]: worker for worker in workers if worker["status"] != "healthy"
    }
    unhealthy = list(unhealthy_by_name.values())
    for worker in unhealthy[:MAX_EXPLAINED_NODES]:
        print()
        _explain_status(worker)
    if len(unhealthy) > MAX_EXPLAINED_NODES:
        show.print_line(
            f"\n{len(unhealthy) - MAX_EXPLAINED_NODES} more nodes are not healthy. "
            "`keepstep node get NODE` explains each."
        )
    _print_cluster_warnings(workers, client.cluster()["alarms"])


def _print_node_table(workers: Sequence[Node]) -> None:
    """Print a row for each worker. An optional column appears only if some cell has a value."""
    optional_columns: dict[str, list[str | None]] = {}
    if len({worker["name"] for worker in workers}) < len(workers):  # a machine has several workers
        optional_columns["ADDRESS"] = [worker["address"] for worker in workers]
    optional_columns["GPU TYPE"] = [worker["gpu_type"] for worker in workers]
    optional_columns["LABELS"] = [_format_labels(worker) for worker in workers]
    shown_columns = {name: cells for name, cells in optional_columns.items() if any(cells)}
    rows = [
        [
            worker["name"],
            worker["status"],
            show.format_age(worker["since"]),
            len(worker["jobs"]),
            *_format_free_capacity(worker),
            *(cells[index] for cells in shown_columns.values()),
        ]
        for index, worker in enumerate(workers)
    ]
    show.print_table(
        ["NAME", "STATUS", "FOR", "JOBS", "FREE CPUS", "FREE GPUS", "FREE GiB", *shown_columns],
        rows,
        cut=["LABELS"] if "LABELS" in shown_columns else [],
    )


@node.command()
def add(
    expires_in: Annotated[
        str, typer.Option(metavar="TIME", help="How long the line works, such as 30m or 72h.")
    ] = "1h",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Print the line that adds machines to the cluster.

    Run it on any number of machines. Keep it secret: a machine that joins can run programs on all
    others.
    """
    invitation = connect(state_dir).invite_nodes(_parse_seconds(expires_in, "--expires-in"))
    if as_json:
        show.print_json(invitation)
    else:
        show_invitation(invitation)


def show_invitation(invitation: Invitation) -> None:
    sys.stdout.flush()  # in a shared log, the remark must come right before its line
    show.print_remark(
        "To add a machine, run this line there before "
        f"{show.format_time(invitation['expires_at'])}. Keep it secret."
    )
    print(invitation["command"])  # not wrapped, so that it can be copied


@node.command()
def get(name: NodeArgument, as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Show a node's health, last check and history."""
    client = connect(state_dir)
    node_info = client.node(name)
    _print_node(node_info, as_json)
    if as_json:
        return
    print()
    show.print_facts(_list_node_facts(node_info))
    if node_info["history"]:
        print()
        rows = [
            [
                show.format_time(event["at"]),
                event["actor"],
                f"{event['reason']}: {event['message']}",
            ]
            for event in node_info["history"][-MAX_HISTORY_EVENTS:]
        ]
        show.print_table(["AT", "BY", "EVENT"], rows)
    _print_cluster_warnings([node_info], client.cluster()["alarms"])


def _list_node_facts(node_info: Node) -> list[tuple[str, Any]]:
    """Return the (label, value) lines of `keepstep node get`."""
    head_note = ", head" if node_info["head"] else ""
    facts: list[tuple[str, Any]] = [
        ("address", f"{node_info['address']}, Ray id {node_info['id'][:12]}{head_note}"),
        ("free", "{} CPUs, {} GPUs, {} GiB".format(*_format_free_capacity(node_info))),
    ]
    optional = [("GPU type", node_info["gpu_type"]), ("labels", _format_labels(node_info))]
    facts += [(label, value) for label, value in optional if value]
    facts.append(("jobs", node_info["jobs"]))
    cordons = node_info["cordons"]
    facts += [("cordon", f"by {c['owner']} since {show.format_time(c['at'])}") for c in cordons]
    facts += [("goes away", show.format_time(c["deadline"])) for c in cordons if c["deadline"]]
    for condition in node_info["conditions"]:
        facts += _describe_condition(condition)
    facts += [("not checked", text) for text in node_info["unavailable_checks"]]
    facts += [("has", variable) for variable in node_info["commands"]]
    facts.append(("last check", _describe_check(node_info["last_check"])))
    return facts


@node.command()
def cordon(
    name: NodeArgument,
    reason: NodeReasonOption,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Keep new jobs off a node. Running jobs stay."""
    _print_node(connect(state_dir).cordon(name, reason), as_json)


@node.command()
def uncordon(
    name: NodeArgument,
    reason: NodeReasonOption,
    force: Annotated[
        bool, typer.Option("--force", help="Use the node although it has a fault.")
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Let a node take jobs again."""
    _print_node(connect(state_dir).uncordon(name, reason, force), as_json)


@node.command()
def drain(
    names: Annotated[list[str], typer.Argument(metavar="NODE...", help="Node names or ids.")],
    reason: NodeReasonOption,
    deadline: Annotated[
        str | None,
        typer.Option(
            metavar="TIME", help="When the machine goes away, such as 120, 30s, 2m or 1h from now."
        ),
    ] = None,
    detach: NoWaitOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Cordon nodes and move their jobs to other nodes.

    Waits until all jobs have left. Exits with code 1 if a drain was stopped before that.

    With --deadline, a job that cannot move in time saves its state and returns to the queue.
    """
    client = connect(state_dir)
    deadline_s = None if deadline is None else _parse_seconds(deadline, "--deadline")
    # Find all first, so that a misspelled name drains nothing. Wait only once all are cordoned.
    found = [client.node(name)["name"] for name in names]
    drained = [client.drain(name, reason, deadline_s) for name in found]
    if not detach:
        waiting_for = "its jobs to move. Each keeps running here until another node is ready for it"
        if deadline:
            waiting_for += ", or the deadline is near"
        drained = [
            _wait_while(client, one, lambda n: n["status"] == "draining", waiting_for, as_json)
            for one in drained
        ]
    for node_info in drained:
        _print_node(node_info, as_json)
    if any(one["wish"] != "draining" for one in drained):  # someone has stopped the drain
        raise typer.Exit(1)


def _parse_seconds(text: str, option: str) -> float:
    match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]+)?) ?(s|m|min|h|)", text)
    if match is None:
        raise BadInput(
            f"{text!r} is not a time from now; use seconds, or a number with s, m or h, such as 2m",
            field=option,
        )
    number, unit = match.groups()
    return float(number) * {"m": 60, "min": 60, "h": 3600}.get(unit, 1)


@node.command()
def check(
    name: NodeArgument,
    reason: NodeReasonOption,
    detach: NoWaitOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Test a node now.

    A cordoned node without jobs is checked under load. If it passes, KeepStep lifts its own cordon.
    Other nodes get a quick check that does not harm their jobs. Exits with code 1 unless the check
    passes.
    """
    client = connect(state_dir)
    # Remember the old result, so that we don't mistake it for that of the new check.
    previous_check = client.node(name)["last_check"]
    node_info = client.check_node(name, reason)
    if not detach:
        node_info = _wait_while(
            client,
            node_info,
            lambda n: n["pending_check"] is not None,
            f"the {node_info['pending_check']} check",
            as_json,
        )
    new_check = node_info["last_check"] if node_info["last_check"] != previous_check else None
    if new_check is not None and not as_json:
        show.print_table(
            ["CHECK", "RESULT", "DETAILS"],
            [[r["name"], r["status"], r["message"]] for r in new_check["results"]],
        )
        print()
    _print_node(node_info, as_json)
    if not detach and (new_check is None or new_check["status"] != "passed"):
        raise typer.Exit(1)


@node.command()
def clear(
    name: NodeArgument,
    reason: NodeReasonOption,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """End a node's conditions after a repair.

    KeepStep then checks the node, and lifts its own cordon if it passes. A lost node disappears
    from the list.
    """
    _print_node(connect(state_dir).clear_node(name, reason), as_json)


@node.command()
def reset_breaker(
    reason: NodeReasonOption, as_json: AsJson = False, state_dir: StateDir = None
) -> None:
    """Let KeepStep cordon nodes again after an alarm."""
    cluster = connect(state_dir).reset_breaker(reason)
    show.print_result(cluster, "KeepStep cordons sick nodes again.", as_json)


def _print_cluster_warnings(items: Sequence[Node], alarms: Sequence[Alarm]) -> None:
    """Print the problems of the whole cluster."""
    for alarm in alarms:
        show.print_line(f"\nALARM since {show.format_time(alarm['since'])}: {alarm['message']}")
    if any(node_info["stale"] for node_info in items):
        show.print_line("\nThe server cannot reach Ray, so this is the last state that was saved.")


def _wait_while(
    client: Client, node_info: Node, is_busy: Callable[[Node], bool], waiting_for: str, quiet: bool
) -> Node:
    """Poll the node for as long as ``is_busy`` holds, and return its newest state."""
    if is_busy(node_info) and not quiet:
        show.print_remark(
            f"{node_info['name']}: waiting for {waiting_for}. Ctrl-C only stops waiting"
        )
    while is_busy(node_info):
        time.sleep(POLL_S)
        with suppress(ServerDown):  # the request is saved, so the next server continues it
            node_info = client.node(node_info["name"])
    return node_info


def _print_node(node_info: Node, as_json: bool) -> None:
    if as_json:
        show.print_json(node_info)
    else:
        _explain_status(node_info)


def _explain_status(node_info: Node) -> None:
    if node_info["status"] == "healthy":
        sentences = (f"{node_info['name']} is healthy.", node_info["why"], node_info["next_step"])
        show.print_line(" ".join(filter(None, sentences)))
        return
    show.print_line(
        f"{node_info['name']}: {node_info['status']} since {show.format_time(node_info['since'])} "
        f"({show.format_age(node_info['since'])} ago)"
    )
    show.print_facts(
        [
            ("  why", node_info["why"]),
            ("  next", node_info["next_step"]),
            ("  to do", node_info["remedy"] or "Nothing."),
        ]
    )


def _format_free_capacity(node_info: Node) -> list[str]:
    """Return the cores, GPUs and GiB that a new job could get, each out of the node's total."""
    free_and_total = [
        (node_info["free_cpus"], node_info["cpus"]),
        (node_info["free_gpus"], node_info["gpus"]),
        (node_info["free_memory_gb"], node_info["memory_gb"]),
    ]
    return [
        f"{round(free, 1) if node_info['takes_jobs'] else 0:.4g}/{round(total, 1):.4g}"
        for free, total in free_and_total
    ]


def _format_labels(node_info: Node) -> str | None:
    """Return the labels other than the GPU type."""
    labels = [
        f"{name}={value}"
        for name, value in sorted(node_info["labels"].items())
        if name not in ("gpu_type", "ray.io/accelerator-type")
    ]
    return " ".join(labels) or None


def _describe_condition(condition: Condition) -> list[tuple[str, Any]]:
    since = show.format_time(condition["since"])
    heading = f"{condition['type']} ({condition['severity']}) since {since}"
    facts = [("condition", f"{heading}\n{condition['message']}")]
    if condition["evidence"]:
        facts.append(("  evidence", condition["evidence"]))
    return facts


def _describe_check(check: Check | None) -> str | None:
    """Return a line with the outcome of a node's check, and one for each of its problems."""
    if check is None:
        return None
    outcome = f"{check['status']} at {show.format_time(check['at'])} ({check['level']})"
    problems = [
        f"{result['name']}: {result['message']}"
        for result in check["results"]
        if result["status"] in ("failed", "unknown")
    ]
    return "\n".join([outcome, *problems])


HOURS_BY_UNIT = {"m": 1 / 60, "h": 1, "d": 24}
MAX_HOLDERS = 5


def status(
    since: Annotated[
        str, typer.Option(metavar="DURATION", help="How far to look back, such as 30m, 12h or 3d.")
    ] = "24h",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Show what needs you, what was handled, and who holds the GPUs."""
    match = re.fullmatch(r"(\d{1,6})([mhd])", since)
    hours = int(match[1]) * HOURS_BY_UNIT[match[2]] if match else 0
    if not 0 < hours <= 90 * 24:
        raise BadInput(f"--since: {since!r} must be from 1m to 90d, such as 30m, 12h or 3d")
    answer = connect(state_dir).status(hours)
    if as_json:
        show.print_json(answer)
        return
    _print_items("Needs you", answer["needs_action"])
    show.print_line("Nothing else needs you." if answer["needs_action"] else "Nothing needs you.")
    print()
    _print_items(f"Handled by KeepStep in the last {since}", answer["handled"])
    if answer["handled"]:
        print()
    _print_use(answer)


def _print_items(title: str, items: list[StatusItem]) -> None:
    if items:
        show.print_line(f"{title}:")
        show.print_facts(
            (f"  {show.parse_time(item['at']).astimezone():%b %d %H:%M}", item["message"])
            for item in items
        )


def _print_use(answer: Status) -> None:
    counts = ", ".join(f"{count:,} {state.lower()}" for state, count in answer["jobs"].items())
    show.print_line(f"Jobs: {counts or 'none'}")
    if answer["gpus"]:
        free = answer["free_gpus"]
        unavailable = answer["unavailable_gpus"]
        used = answer["gpus"] - free - unavailable
        show.print_line(f"GPUs: {used:,} in use, {free:,} free, {unavailable:,} out of service")
    holders = answer["holders"]
    if holders:
        rows = [
            [holder["gpus"], holder["user"], holder["project"], format_names(holder["jobs"])]
            for holder in holders[:MAX_HOLDERS]
        ]
        if others := holders[MAX_HOLDERS:]:
            rows.append([sum(one["gpus"] for one in others), f"{len(others)} more", None, None])
        show.print_table(["GPUS", "USER", "PROJECT", "JOBS"], rows, cut=("JOBS",))
