"""Nodes of 8 GPUs, with short ways to write the jobs on them and the scheduler's decision."""

from collections.abc import Sequence
from typing import Any

from orchestrator.accounts.model import ANY_TYPE, Project
from orchestrator.jobs.spec.sections import Resources
from orchestrator.nodes.model.node import GPU_TYPE
from orchestrator.scheduling.model import (
    NodeRequirements,
    Obstacle,
    PlacementRequest,
    RunningJob,
    SchedulerConfig,
    make_capacity,
    node_requirements,
)
from orchestrator.scheduling.rules.pool import NodeCapacity, NodePool
from orchestrator.scheduling.rules.scheduler import SchedulingResult, schedule_jobs

NOW = 100_000.0
NODE = make_capacity(64, 8, 512)


def need(gpus: int, **resources: Any) -> NodeRequirements:
    return node_requirements(Resources(gpus_per_node=gpus, **resources))


def wants(name: str, gpus: int = 8, nodes: int = 1, gpu_type: str | None = None, **facts: Any) -> PlacementRequest:
    """Return a waiting job. By default it is preemptible, and older than the running jobs."""
    return PlacementRequest(
        id=name, requirements=need(gpus, gpu_type=gpu_type), nodes=nodes, **{"min_nodes": nodes, "preemptible": True} | facts
    )


def holds(name: str, nodes: str, gpus: int = 8, **facts: Any) -> RunningJob:
    """Return a running job. ``nodes`` has one digit for each node that it holds."""
    return RunningJob(id=name, requirements=need(gpus), nodes=tuple(nodes), **{"created_at": 10.0, "preemptible": True} | facts)


def quotas(**gpus: int | Project) -> SchedulerConfig:
    return SchedulerConfig(projects={name: Project(name, {ANY_TYPE: one}) if isinstance(one, int) else one for name, one in gpus.items()})


def node_capacities(types: Sequence[str]) -> list[NodeCapacity]:
    return [NodeCapacity(str(number), NODE, NODE, labels={GPU_TYPE: kind}) for number, kind in enumerate(types)]


def decide(
    nodes: int | Sequence[str], *jobs: PlacementRequest | RunningJob, rules: SchedulerConfig | None = None, now: float = NOW
) -> SchedulingResult:
    """``nodes``: how many, or the GPU type of each."""
    capacities = node_capacities(["H100"] * nodes if isinstance(nodes, int) else nodes)
    pool, holders = NodePool(capacities), [job for job in jobs if isinstance(job, RunningJob)]
    for holder in holders:
        assert pool.take(
            holder.requirements, len(holder.nodes), among=pool.nodes_with_capacity(holder.requirements) & pool.mask(holder.nodes)
        )
    requests = [job for job in jobs if isinstance(job, PlacementRequest)]
    return schedule_jobs(requests, holders, pool, {one.id: one.labels[GPU_TYPE] for one in capacities}, rules or SchedulerConfig(), now)


def outcome(decided: SchedulingResult) -> dict[str, str]:
    """Return by job its nodes, or "later" if only a minimum run is in the way, or its victims, or its obstacle. The rest just waits."""
    found = {name: "".join(nodes) for name, nodes in decided.placed.items()}
    for name, claim in decided.claims.items():
        victims = ", ".join(sorted(f"{each.remedy} {each.job_id}" for each in claim.evictions)) or "soon"
        found[name] = victims if claim.binds else f"later {victims}"
    return found | {
        request.id: obstacle.name
        for request, obstacle, _ in decided.waiting
        if obstacle is not Obstacle.CAPACITY and request.id not in found
    }
