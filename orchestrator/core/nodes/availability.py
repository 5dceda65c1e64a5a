"""Keeps jobs off nodes that are cordoned or in a check, and tells a waiting job about those nodes.

PURE.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import islice

from keepstep.common.formatting.units import format_names
from orchestrator.core.model.entities import ClusterView, Job, Node, NodeState, Wish
from orchestrator.core.model.resources import (
    NodeRequirements,
    has_capacity,
    make_capacity,
    node_requirements,
)
from orchestrator.core.model.states import DesiredJobState
from orchestrator.core.model.workloads import PlacementRequest
from orchestrator.core.nodes.checks import awaits_first_check, is_blocking_jobs
from orchestrator.core.nodes.former_names import find_former_records, inherit_record
from orchestrator.core.nodes.records import NodeRecord
from orchestrator.core.nodes.shared_storage import StorageProof, awaits_proof
from orchestrator.core.nodes.suspects import FLAPS, barred_projects
from orchestrator.core.scheduling.outcomes import JobPlacement, WaitExplanation

NOT_SHARED = "left out, because the storage is not shared there, see `keepstep node list`"


def apply_cordons(
    world: ClusterView,
    records: Mapping[str, NodeRecord],
    now: float,
    monitored: bool = False,
    proofs: Mapping[str, StorageProof] | None = None,
) -> ClusterView:
    """Return ``world`` with the wishes and checks in ``records``.

    ``monitored``: new nodes will get a check. ``proofs``: by id.
    """
    if world.nodes is None:
        return world
    renamed = {
        name: inherit_record(name, former)
        for name, former in find_former_records(records, world.nodes).items()
    }  # if that is not saved yet
    known = [(node, records.get(node.name) or renamed.get(node.name)) for node in world.nodes]
    nodes = tuple(
        replace(node, wish=record.wish, deadline=record.deadline)
        if record and record.cordon
        else node
        for node, record in known
    )
    in_check = frozenset(
        node.id
        for node, r in known
        if r and (is_blocking_jobs(r, now) or (monitored and awaits_first_check(r, now)))
    )
    in_check |= {node.id for node, r in known if r and proofs and awaits_proof(r, node.id, proofs)}
    without_storage = frozenset(node.id for node, r in known if r and r.lacks_storage)
    nodes = tuple(
        replace(n, wish=Wish.CORDONED)
        if n.id in without_storage and n.wish is Wish.SCHEDULABLE
        else n
        for n in nodes
    )
    sick = {
        node.id: r.automatic.reason
        for node, r in known
        if r and r.automatic and r.automatic.wish is Wish.DRAINING
    }
    barred: dict[str, set[str]] = {}
    for record in records.values():
        for project in barred_projects(record, now):
            barred.setdefault(project, set()).update(worker.id for worker in record.workers)
    return replace(
        world,
        nodes=_close_for_shutdowns(nodes),
        in_check=in_check,
        sick=sick,
        barred=barred,
        without_storage=without_storage,
    )


def _close_for_shutdowns(nodes: tuple[Node, ...]) -> tuple[Node, ...]:
    """Drain the nodes that shut down, and all if the head does.

    They get no deadline, because coordinators keep that one themselves.
    """
    head_stops = any(
        node.head and node.shuts_down and node.state is NodeState.READY for node in nodes
    )
    return tuple(
        replace(node, wish=Wish.DRAINING) if head_stops or node.shuts_down else node
        for node in nodes
    )


def find_needed_nodes(records: Collection[NodeRecord], jobs: Iterable[Job]) -> set[str]:
    """Return the names of flapping or automatically cordoned nodes without which a job lacks nodes,
    or has none to fall back on.
    """
    usable = [
        record
        for record in records
        if record.is_worker and record.manual is None and record.notice is None
    ]
    usable = [record for record in usable if not record.lacks_storage]
    doubtful = {
        record.name: record.workers
        for record in usable
        if record.automatic or len(record.losses) >= FLAPS
    }
    needed: set[str] = set()
    if not doubtful:
        return needed
    wanted = (job.spec.resources for job in jobs if job.desired is DesiredJobState.RUN)
    for need, fewest, most in {
        (node_requirements(one), one.min_nodes or one.nodes, one.nodes) for one in wanted
    }:
        fitting = [
            name for name, workers in doubtful.items() for node in workers if _suits(node, need)
        ]
        if needed.issuperset(fitting):
            continue
        others = (
            node
            for record in usable
            if record.name not in doubtful
            for node in record.workers
            if _suits(node, need)
        )
        # Counting all would take most of a pass.
        healthy_count = len(list(islice(others, most + 1)))
        if healthy_count <= most and fewest <= healthy_count + len(fitting):
            needed.update(fitting)
    return needed


def _suits(node: Node, need: NodeRequirements) -> bool:
    return has_capacity(
        make_capacity(node.cpus, node.gpus, node.memory_gb), need.capacity
    ) and need.selector.accepts(node.labels)


def name_closed_nodes(
    answers: dict[str, JobPlacement | WaitExplanation],
    requests: Iterable[PlacementRequest],
    world: ClusterView,
) -> dict[str, JobPlacement | WaitExplanation]:
    """Return the scheduler's ``answers``, where each reason to wait begins with the closed nodes
    that suit the job.
    """
    closed = [
        n
        for n in world.nodes or ()
        if n.state is NodeState.READY and (n.wish is not Wish.SCHEDULABLE or n.id in world.in_check)
    ]
    if not closed and not world.barred:
        return answers
    head_stops = any(node.head and node.shuts_down for node in closed)

    @cache  # many jobs have the same needs
    def preface(need: NodeRequirements) -> str:
        if head_stops:
            return "the cluster's head is shutting down; "
        stopping = _describe_nodes(
            [n for n in closed if n.shuts_down and _suits(n, need)], "shutting down"
        )
        fitting = [n for n in closed if not n.shuts_down and _suits(n, need)]
        unshared = _describe_nodes(
            [n for n in fitting if n.id in world.without_storage], NOT_SHARED
        )
        fitting = [n for n in fitting if n.id not in world.without_storage]
        cordoned = _describe_nodes(
            [n for n in fitting if n.wish is not Wish.SCHEDULABLE],
            "cordoned, see `keepstep node list`",
        )
        return (
            stopping
            + unshared
            + cordoned
            + _describe_nodes(
                [n for n in fitting if n.wish is Wish.SCHEDULABLE], "in a health check"
            )
        )

    @cache
    def name_barred(project: str) -> str:
        barred = [
            node
            for node in world.nodes or ()
            if node.id in world.barred.get(project, ()) and node.wish is Wish.SCHEDULABLE
        ]
        return _describe_nodes(
            barred, "avoided, because jobs of this project could not start there"
        )

    explained = dict(answers)
    alike: dict[tuple[int, int], WaitExplanation] = {}  # a long queue shares few answers
    for request in requests:
        answer = answers.get(request.id)
        if isinstance(answer, WaitExplanation):
            key = (id(answer), id(request.shape))
            if key not in alike:
                alike[key] = answer._replace(
                    message=preface(request.need) + name_barred(request.project) + answer.message
                )
            explained[request.id] = alike[key]
    return explained


def _describe_nodes(nodes: Sequence[Node], state: str) -> str:
    machines = list(dict.fromkeys(node.name for node in nodes))
    names = format_names(machines)
    return (
        ""
        if not nodes
        else f"node {names} is {state}; "
        if len(machines) == 1
        else f"nodes {names} are {state}; "
    )
