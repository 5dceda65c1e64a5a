"""Factories for the jobs, attempts, nodes and reports in the tables of the core tests."""

from typing import Any

from orchestrator.accounts.principal import first_admin
from orchestrator.jobs.model.entities import AbsenceKind, Attempt, GroupAbsence, GroupPresence, GroupView, Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.nodes.model.node import Node, NodeState
from workers.contract.messages import GroupPhase, GroupReport, NodePlace

NOW = 1_800_000_000.0
ANN = first_admin("ann")
ROOTS = StorageLayout("/storage/jobs", "/storage/bundles")
SILENT, UNKNOWN = GroupView(GroupPresence.SILENT), GroupView(GroupPresence.UNKNOWN)


def absent(missing: AbsenceKind = AbsenceKind.GROUP, for_s: float = 0.0) -> GroupView:
    return GroupView(GroupPresence.ABSENT, absence=GroupAbsence(missing, for_s))


ABSENT = absent()


def spec(**changes: Any) -> JobSpec:
    return JobSpec.model_validate({"name": "a", "framework": "plain", "command": ["true"], **changes})


def job(state: JobState = JobState.PENDING, id: str = "job-aaaaaaaaaaaa", **changes: Any) -> Job:
    fields = {"reason": "Queued", "message": "", "created_at": NOW - 100, **changes}
    given = fields.pop("spec", None) or spec()
    return Job(id=id, name=given.name, spec=given, state=state, **fields)


def attempt(state: AttemptState = AttemptState.ACTIVE, number: int = 1, job_id: str = "job-aaaaaaaaaaaa", **changes: Any) -> Attempt:
    fields = {"nodes": (NodePlace(0, "n1"),), "created_at": NOW - 50, **changes}
    return Attempt(job_id, number, state, cpus_per_node=1, gpus_per_node=0, memory_gb=2, **fields)


def report(phase: GroupPhase = GroupPhase.RUNNING, version: int = 5, **changes: Any) -> GroupReport:
    fields = {"reason": "NodeLost", "message": "so it is", "generation": 0, **changes}
    return GroupReport("job-aaaaaaaaaaaa", fields.pop("attempt", 1), version, fields.pop("generation"), phase, **fields)


def group_view(phase: GroupPhase = GroupPhase.RUNNING, **changes: Any) -> GroupView:
    """Return the server's view of a group that is present and reports this phase."""
    return GroupView(GroupPresence.PRESENT, report(phase, **changes))


def node(id: str, cpus: float = 2, gpus: int = 0, memory_gb: float = 8, state: NodeState = NodeState.READY, **changes: Any) -> Node:
    free = {"free_cpus": cpus, "free_gpus": float(gpus), "free_memory_gb": memory_gb, **changes}
    return Node(id, id, "10.0.0.1", state, cpus, gpus, memory_gb, **free)
