"""node list, add, get, cordon, uncordon, drain, check, clear and reset-breaker."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keepstep.cli.commands.options import AsJson, StateDir, connect
from keepstep.cli.output import show
from keepstep.client.client import POLL_S, Client
from keepstep.client.errors import BadInput, ServerDown

if TYPE_CHECKING:
    from keepstep.schemas import Alarm, Check, Condition, Invitation, Node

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
EXPLAINED = 10  # nodes below a list
HISTORY = 20  # events


@node.command("list")
def nodes(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """List the nodes, and explain those that are not healthy."""
    client = connect(state_dir)
    items = client.nodes()
    if as_json:
        show.print_json_items(items)
        return
    extra = {
        "GPU TYPE": [n.get("gpu_type") for n in items],
        "LABELS": [_format_labels(n) for n in items],
    }
    if len({n["name"] for n in items}) < len(items):  # a machine has several workers
        extra = {"ADDRESS": [n["address"] for n in items], **extra}
    extra = {name: cells for name, cells in extra.items() if any(cells)}
    rows = [
        [
            n["name"],
            n["status"],
            show.format_age(n["since"]),
            len(n["jobs"]),
            *_format_free_capacity(n),
        ]
        for n in items
    ]
    show.print_table(
        ["NAME", "STATUS", "FOR", "JOBS", "FREE CPUS", "FREE GPUS", "FREE GiB", *extra],
        [[*row, *cells] for row, *cells in zip(rows, *extra.values(), strict=True)],
        cut=extra.keys() & {"LABELS"},
    )
    sick = list({n["name"]: n for n in items if n["status"] != "healthy"}.values())
    for found in sick[:EXPLAINED]:
        print()
        _explain(found)
    if len(sick) > EXPLAINED:
        show.print_line(
            f"\n{len(sick) - EXPLAINED} more nodes are not healthy. "
            "`keepstep node get NODE` explains each."
        )
    print_cluster_warnings(items, client.cluster()["alarms"])


@node.command()
def add(
    expires_in: Annotated[
        str, typer.Option(metavar="TIME", help="How long the line works, such as 30m or 72h.")
    ] = "24h",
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
    found = client.node(name)
    _print_node(found, as_json)
    if as_json:
        return
    print()
    free = (
        "{} CPUs, {} GPUs, {} GiB".format(*_format_free_capacity(found))
        if found["cpus"]
        else "nothing: it is not a worker"
    )
    show.print_facts(
        [
            (
                "address",
                f"{found['address']}, Ray id {found['id'][:12]}{', head' if found['head'] else ''}",
            ),
            ("free", free),
            *(
                (name, value)
                for name, value in (
                    ("GPU type", found.get("gpu_type")),
                    ("labels", _format_labels(found)),
                )
                if value
            ),
            ("jobs", found["jobs"]),
            ("warm", _format_warm_launchers(found)),
            *(
                ("cordon", f"by {c['owner']} since {show.format_time(c['at'])}")
                for c in found["cordons"]
            ),
            *(
                ("goes away", show.format_time(c["deadline"]))
                for c in found["cordons"]
                if c["deadline"]
            ),
            *(fact for condition in found["conditions"] for fact in _describe_condition(condition)),
            *(("not checked", text) for text in found.get("unavailable_checks", ())),
            ("last check", _describe_check(found["last_check"])),
        ]
    )
    if found["history"]:
        print()
        events = found["history"][-HISTORY:]
        show.print_table(
            ["AT", "BY", "EVENT"],
            [
                [show.format_time(e["at"]), e["actor"], f"{e['reason']}: {e['message']}"]
                for e in events
            ],
        )
    print_cluster_warnings([found], client.cluster()["alarms"])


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
    name: NodeArgument,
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
    """Cordon a node and move its jobs to other nodes.

    Waits until all jobs have left. Exits with code 1 if the drain was stopped before that.

    With --deadline, a job that cannot move in time saves its state and returns to the queue.
    """
    client = connect(state_dir)
    found = client.drain(
        name, reason, None if deadline is None else _parse_seconds(deadline, "--deadline")
    )
    if not detach:
        what = "its jobs to move. Each keeps running here until another node is ready for it" + (
            ", or the deadline is near" if deadline else ""
        )
        found = _wait(client, found, lambda n: n["status"] == "draining", what, as_json)
    _print_node(found, as_json)
    if found["wish"] != "draining":
        raise typer.Exit(1)


def _parse_seconds(text: str, option: str) -> float:
    match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]+)?) ?(s|m|min|h|)", text)
    if match is None:
        raise BadInput(
            f"{option}: {text!r} is not a time from now; "
            "use seconds, or a number with s, m or h, such as 2m"
        )
    return float(match[1]) * {"m": 60, "min": 60, "h": 3600}.get(match[2], 1)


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
    before = client.node(name)["last_check"]
    found = client.check_node(name, reason)
    if not detach:
        found = _wait(
            client,
            found,
            lambda n: n["pending_check"] is not None,
            f"the {found['pending_check']} check",
            as_json,
        )
    result = found["last_check"] if found["last_check"] != before else None
    if result is not None and not as_json:
        show.print_table(
            ["CHECK", "RESULT", "DETAILS"],
            [[r["name"], r["status"], r["message"]] for r in result["results"]],
        )
        print()
    _print_node(found, as_json)
    if not detach and (result is None or result["status"] != "passed"):
        raise typer.Exit(1)


@node.command()
def clear(
    name: NodeArgument,
    reason: NodeReasonOption,
    condition: Annotated[
        str | None,
        typer.Option(metavar="TYPE", help="Clear only conditions of this type. Default: all."),
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """End a node's conditions after a repair.

    If KeepStep cordoned the node, it then checks the node under load and takes it back. A lost node
    disappears from the list.
    """
    _print_node(connect(state_dir).clear_node(name, reason, condition), as_json)


@node.command()
def reset_breaker(
    reason: NodeReasonOption, as_json: AsJson = False, state_dir: StateDir = None
) -> None:
    """Let KeepStep cordon nodes again after an alarm."""
    cluster = connect(state_dir).reset_breaker(reason)
    if as_json:
        show.print_json(cluster)
    else:
        show.print_line("KeepStep cordons sick nodes again.")


def print_cluster_warnings(items: Sequence[Node], alarms: Sequence[Alarm]) -> None:
    """Print the problems of the whole cluster."""
    for alarm in alarms:
        show.print_line(f"\nALARM since {show.format_time(alarm['since'])}: {alarm['message']}")
    if any(found["stale"] for found in items):
        show.print_line("\nThe server cannot reach Ray, so this is the last state that was saved.")


def _wait(
    client: Client, found: Node, lasts: Callable[[Node], bool], what: str, quiet: bool
) -> Node:
    if lasts(found) and not quiet:
        show.print_remark(f"{found['name']}: waiting for {what}. Ctrl-C only stops waiting")
    while lasts(found):
        time.sleep(POLL_S)
        with suppress(ServerDown):  # the request is saved, so the next server continues it
            found = client.node(found["name"])
    return found


def _print_node(found: Node, as_json: bool) -> None:
    if as_json:
        show.print_json(found)
    else:
        _explain(found)


def _explain(found: Node) -> None:
    if found["status"] == "healthy":
        show.print_line(
            " ".join(
                filter(None, (f"{found['name']} is healthy.", found["why"], found["next_step"]))
            )
        )
        return
    show.print_line(
        f"{found['name']}: {found['status']} since {show.format_time(found['since'])} "
        f"({show.format_age(found['since'])} ago)"
    )
    show.print_facts(
        [
            ("  why", found["why"]),
            ("  next", found["next_step"]),
            ("  to do", found["remedy"] or "Nothing."),
        ]
    )


def _format_free_capacity(found: Node) -> list[str | None]:
    """Return the cores, GPUs and GiB that a new job could get, each out of the node's total."""
    if not found["cpus"]:
        return [None] * 3
    faulty = len(
        {
            c["subject"]
            for c in found["conditions"]
            if c["subject"].startswith("GPU ") and c["action"] in ("cordon", "drain")
        }
    )
    faulty = min(faulty, found["gpus"])  # the monitor also sees GPUs that the node does not offer
    free_gpus = min(found["free_gpus"], found["gpus"] - faulty)
    pairs = [
        (found["free_cpus"], found["cpus"]),
        (free_gpus, found["gpus"]),
        (found["free_memory_gb"], found["memory_gb"]),
    ]
    if found["wish"] != "schedulable" or any(
        c["type"] == "StorageNotShared" for c in found["conditions"]
    ):
        pairs = [(0, total) for _, total in pairs]
    cpus, gpus, memory = (f"{round(free, 1):.4g}/{round(total, 1):.4g}" for free, total in pairs)
    return [cpus, f"{gpus} ({faulty} faulty)" if faulty else gpus, memory]


def _format_labels(found: Node) -> str | None:
    """Return the labels other than the GPU type."""
    pairs = sorted(found["labels"].items())
    return (
        " ".join(
            f"{name}={value}"
            for name, value in pairs
            if name not in ("gpu_type", "ray.io/accelerator-type")
        )
        or None
    )


def _format_warm_launchers(found: Node) -> str:
    launchers = found["usage"]["warm_launchers"] if found["usage"] else []
    shown = []
    for one in launchers:
        imports = " + ".join([one["framework"], *one.get("libraries", [])])
        shown.append(f"{imports} ({one['memory_mb']} MiB{'' if one['ready'] else ', importing'})")
    return ", ".join(shown)


def _describe_condition(c: Condition) -> list[tuple[str, Any]]:
    evidence = [("  evidence", c["evidence"])] if c["evidence"] else []
    return [
        (
            "condition",
            f"{c['type']} ({c['severity']}) since {show.format_time(c['since'])}\n{c['message']}",
        ),
        *evidence,
    ]


def _describe_check(last: Check | None) -> str | None:
    if last is None:
        return None
    problems = [
        f"{r['name']}: {r['message']}"
        for r in last["results"]
        if r["status"] in ("failed", "unknown")
    ]
    return "\n".join(
        [f"{last['status']} at {show.format_time(last['at'])} ({last['level']})", *problems]
    )
