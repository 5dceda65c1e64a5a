"""Factories for groups, agents and ranks. The defaults are two nodes with one rank each, in generation 3 at step 40.

This folder has no ``__init__.py``: as a package on the path of the tests it would hide the real ``workers``.
"""

import dataclasses
from dataclasses import replace
from typing import Any

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.report import ErrorReport, RankPhase, Source
from keepstep.snapshot.slots import StoredSnapshot
from workers.contract.agent_messages import (
    AgentStatus,
    CatalogEntry,
    CheckpointProblem,
    LaunchOrder,
    ProcessStack,
    RankStacks,
    RestoreOrder,
    RestoreRejection,
)
from workers.contract.group_spec import CheckpointPolicy, GroupSpec, Resources, RestartPolicy, Success, Timeouts
from workers.contract.messages import CheckpointRecord, FailureClass, Incident, NodePlace, Outcome, RankReport, RankState
from workers.policy.model.actions import LaunchGeneration, SaveCheckpoint, StopRanks, TerminateRanks
from workers.policy.model.group import Group, GroupDecision, new_group
from workers.policy.model.group_state import EndRequest, RecoveryProgress
from workers.policy.model.observation import AGENT_RETURN_S, AgentObservation, GroupObservation
from workers.policy.model.states import Restoring, State, Stopping, Training

NOW = 1_800_000_000.0
GENERATION = 3
END_REQUEST = EndRequest(NOW - 1, 30.0)
NO_RESTORE = RestoreOrder(Source.NONE, 0)
PEER_GONE = "RuntimeError: [gloo] Connection closed by peer [127.0.0.1]:4711"


def spec(nodes: int = 2, **changes: Any) -> GroupSpec:
    """``changes``: fields of the spec or of one of its sections."""
    fields: dict[str, Any] = {
        "job_id": "job-x",
        "attempt": 1,
        "framework": "pytorch",
        "strategy": "ddp",
        "command": ("python", "train.py"),
        "env": {},
        "nodes": tuple(NodePlace(i, f"n{i}") for i in range(nodes)),
        "bundle_url": None,
        "storage_url": "/storage/job-x",
    }
    sections = {
        "resources": Resources(1, 1, 0, 2, None, nodes),
        "checkpoint": CheckpointPolicy(None, None, 3, "auto"),
        "restart": RestartPolicy(0, 20, 86_400.0),
        "timeouts": Timeouts(600.0),
        "success": Success(),
    }
    for name, section in sections.items():
        own = {field.name: changes.pop(field.name) for field in dataclasses.fields(section) if field.name in changes}
        fields[name] = replace(section, **own)
    return GroupSpec(**fields | changes)


def change_group(before: Group, **changes: Any) -> Group:
    """``changes``: fields of the group or of one of its parts. ``generation`` is a number."""
    if "generation" in changes:
        changes["number"] = changes.pop("generation")
    parts = {}
    for name in ("generation", "progress", "history", "inventory", "event_log"):
        part = getattr(before, name)
        own = [field.name for field in dataclasses.fields(part) if field.name in changes]
        parts[name] = replace(part, **{field: changes.pop(field) for field in own})
    return replace(before, **parts, **changes)


def group(state: State, **changes: Any) -> Group:
    """In generation 3; ``given`` replaces the spec."""
    fields: dict[str, Any] = {
        "generation": GENERATION,
        "incarnations": {0: "i0", 1: "i1"},
        "reports_steps": True,
        "best_step": 40,
        "has_stepped": True,
        **changes,
    }
    given = fields.pop("given", None) or spec()
    return change_group(new_group(given, state.since), state=state, **fields)


def rank(number: int, **changes: Any) -> RankReport:
    """It runs, with step 40 finished 0.1 s ago."""
    fields: dict[str, Any] = {
        "generation": GENERATION,
        "pid": 100 + number,
        "state": RankState.RUNNING,
        "phase": RankPhase.STEP,
        "step": 40,
        "step_at": NOW - 0.1,
        "step_seconds": 0.5,
        "longest_pause": 0.5,
        "started_at": NOW - 20,
        "restored_at": NOW - 19.9,
        "new_step_at": NOW - 19.5,
        "reports_steps": True,
    }
    return RankReport(number, number, f"n{number}", 0, **fields | changes)


def ended(number: int, code: int = 0, at: float = NOW - 0.01, **changes: Any) -> RankReport:
    """A rank that exited. A negative ``code`` means a signal."""
    how = {"signal": -code} if code < 0 else {"exit_code": code}
    return rank(number, state=RankState.EXITED, ended_at=at, **how, **changes)


def silent(number: int, **changes: Any) -> RankReport:
    """A script that reports no steps."""
    plain = {"reports_steps": False, "step": None, "step_at": None, "restored_at": None, "new_step_at": None, "phase": RankPhase.START}
    return rank(number, **plain | changes)


def error(type: str, message: str = "", place: str = "train.py:9 in step") -> ErrorReport:
    return ErrorReport(type, message, f"Traceback\n{type}: {message}", place)


def stored_snapshot(number: int, step: int, valid: bool = True, *, shared: bool = True, own: bool = True) -> StoredSnapshot:
    return StoredSnapshot(number, step, GENERATION, 0, False, valid and shared, valid and own)


def status(index: int, *ranks: RankReport, **changes: Any) -> AgentStatus:
    """Of a node on which nothing runs, unless ranks are given."""
    running = any(r.ended_at is None for r in ranks)
    ages = {r.rank: NOW - max(r.step_at or 0.0, r.phase_at or 0.0, r.started_at or 0.0) for r in ranks}
    fields: dict[str, Any] = {
        "incarnation": f"i{index}",
        "version": 1,
        "ready": True,
        "problem": None,
        "generation": GENERATION,
        "stopped": not running,
        "own_snapshots": (),
        "staged": {},
        "pinned": {},
        "metrics": {},
        "seconds_since_report": ages,
        "peer_address": PeerAddress("127.0.0.1", 5000 + index, "token"),
        "fenced_generation": GENERATION - bool(ranks),
    }
    return AgentStatus(index=index, ranks=ranks, **fields | changes)


def observe(*agents: AgentStatus | AgentObservation, **changes: Any) -> GroupObservation:
    return GroupObservation(tuple(a if isinstance(a, AgentObservation) else AgentObservation(a.index, a) for a in agents), **changes)


def observe_ranks(*ranks: RankReport, **changes: Any) -> GroupObservation:
    """One rank per node."""
    return observe(*(status(r.node_index, r) for r in ranks), **changes)


def idle(**changes: Any) -> GroupObservation:
    """Both nodes answer and run nothing."""
    each = {name: changes.pop(name) for name in ("ready", "stopped", "staged", "stuck_pids", "fenced_generation") if name in changes}
    return observe(status(0, **each), status(1, **each), **changes)


def observe_snapshots(*steps_of_each: tuple[int, ...], **changes: Any) -> GroupObservation:
    """One tuple of snapshot steps per rank."""
    return observe(
        *(status(i, own_snapshots=tuple(stored_snapshot(i, s) for s in steps)) for i, steps in enumerate(steps_of_each)), **changes
    )


def checkpoint_problem(text: str, why: RestoreRejection = RestoreRejection.DAMAGED) -> CheckpointProblem:
    return CheckpointProblem(why, text)


def catalog_entry(step: int, damage: str | None = None, why: RestoreRejection = RestoreRejection.DAMAGED) -> CatalogEntry:
    return CatalogEntry(f"/storage/job-x/checkpoints/{step}", step, checkpoint_problem(damage, why) if damage else None)


def committed(step: int) -> CheckpointRecord:
    return CheckpointRecord("job-x", 1, GENERATION, step, f"/storage/job-x/checkpoints/{step}", 8, 2, 2, NOW - 60, 0.1)


def recovery(at: float = NOW - 1, decided_at: float = NOW - 0.9, stopped_at: float | None = NOW - 0.8, **changes: Any) -> RecoveryProgress:
    fields: dict[str, Any] = {"last_step": 40, "blamed_rank": 1, **changes}
    incident = Incident("job-x", 1, GENERATION - 1, at, "signal", FailureClass.INFRASTRUCTURE, "said", "restart_in_place", **fields)
    return RecoveryProgress(incident, decided_at, stopped_at)


def order(restore: RestoreOrder = NO_RESTORE, **changes: Any) -> LaunchOrder:
    at: dict[str, Any] = {"master_address": "10.0.0.1", "master_port": 4000, "agent_store": True, "store_secret": "of 3"}
    fields = {"await_step": 1} | at | changes
    return LaunchOrder(GENERATION, restore, **fields)


def stacks(number: int, *frames: str, place: str | None = None, children: tuple[ProcessStack, ...] = (), state: str = "S") -> RankStacks:
    """Of a rank; frames innermost first."""
    own = ProcessStack(100 + number, state, frames, place or (frames[-1] if frames else None))
    return RankStacks(number, own, children, "\n".join(frames))


def state_actions_reason(decision: GroupDecision) -> tuple[Any, ...]:
    """(class of the state, actions, reason)"""
    return type(decision.group.state), decision.actions, decision.reason


def reason_of(decision: GroupDecision) -> str:
    """The reason of the ending, or the cause of the incident for which ranks stop, or else the decision's reason."""
    after = decision.group
    if after.ending is not None:
        return after.ending.reason
    return after.recovery.incident.cause if after.recovery and isinstance(after.state, Stopping) else decision.reason


def summarize(decision: GroupDecision) -> tuple[Any, ...]:
    """Like ``state_actions_reason``, but with ``reason_of``."""
    return type(decision.group.state), decision.actions, reason_of(decision)


def outcome_of(after: Group) -> Outcome | None:
    """The outcome toward which the group is heading."""
    return after.ending.outcome if after.ending else None


def chosen_state(after: Group) -> RestoreOrder | None:
    """The checkpoint that the nodes read, or else the state of the newest launch."""
    return after.state.checkpoint if isinstance(after.state, Restoring) else after.restore


def event_reasons(decision: GroupDecision) -> list[str]:
    return [e.reason for e in decision.group.event_log.events]


STOP, TERMINATE, SAVE = (StopRanks(GENERATION),), (TerminateRanks(GENERATION),), (SaveCheckpoint(GENERATION, 40, last=True),)
TRAINS = group(Training(NOW - 10), has_progressed=True, started_at=NOW - 15)
STARTS = group(Training(NOW - 10))
VICTIM = ended(0, 1, NOW - 0.1, error=error("RuntimeError", PEER_GONE))
RAISED = ended(1, 1, error=error("ValueError", "bad sample"))
KILLED = ended(1, -9)
DEAD_AGENT = AgentObservation(1, status(1, rank(1)), NOW - 0.05, died=True)
LOST_AGENT = replace(DEAD_AGENT, node_lost=True)
STUCK = status(1, rank(1, signaled_by_us=True), stuck_pids=(101,))
OVERDUE_SINCE = NOW - AGENT_RETURN_S - 1
BOTH_STOPPED_AT_40 = (
    status(0, own_snapshots=(stored_snapshot(0, 40),)),
    status(1, own_snapshots=(stored_snapshot(1, 40),)),
)  # ranks that were ended
MEMORY_40 = RestoreOrder(Source.MEMORY, 40)
STORAGE_30 = RestoreOrder(Source.STORAGE, 30, catalog_entry(30).url)
NEXT = GENERATION + 1


def launch(restore: RestoreOrder, await_step: int = 41) -> tuple[LaunchGeneration]:
    return (LaunchGeneration(NEXT, restore, await_step),)
