"""Every kind of fault at every moment of a group's life. The job must always end correctly."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from orchestrator.core.model.entities import Job
from orchestrator.core.model.states import AttemptState, JobState
from tests.simulation.checks import check_verdict
from tests.simulation.driver import Run
from tests.simulation.group import SimGroup
from workers.policy.model.group import CoordinatorState

STEPS = 70
LED_AT = 30  # a step after the first checkpoint, which is of step 20
ENDS_S = 900.0  # within which every job must have ended
QUIET_S = 2.0  # between two passes while the group just trains; passes are most of what these tests cost
SPEC = {
    "name": "moment",
    "framework": "plain",
    "command": ["train", str(STEPS)],
    "restart": {"max_user_errors": 0},
    "resources": {"nodes": 2, "cpus_per_node": 1, "processes_per_node": 2},
    "timeouts": {"start_s": 60, "grace_s": 5},
}


@dataclass(frozen=True)
class Moment:
    """``way`` leads there from a generation that trains; None: every job comes by."""

    stage: CoordinatorState
    way: Callable[[Scene, SimGroup], None] | None = None
    ends: JobState = JobState.SUCCEEDED  # without a further fault
    fetching: bool = False  # only while ranks wait for their state


@dataclass(frozen=True)
class Fault:
    happens: Callable[[Scene, SimGroup], None]
    acted: bool = False  # after the orders that follow from the decision, rather than before


@dataclass
class Scene:
    run: Run
    moment: Moment
    fault: Fault
    led: bool = False
    left: bool = False  # the generation that trained when the way began
    reached: bool = False
    bug: bool = False  # the program itself has failed
    calm: list[Callable[[], None]] = field(default_factory=list)  # what ends the fault, some time later

    @property
    def now(self) -> float:
        return self.run.clock.now()

    def watch(self, group: SimGroup, acted: bool) -> None:
        if self.moment.way is not None and not self.led:
            if (
                group.group.stage is CoordinatorState.TRAINING
                and group.group.generation.has_progressed
                and (group.group.progress.best_step or 0) >= LED_AT
            ):
                self.led = True
                self.moment.way(self, group)
            return
        self.left |= self.moment.way is None or group.group.stage is not CoordinatorState.TRAINING
        is_there = group.group.stage is self.moment.stage and group.group.is_fetching >= self.moment.fetching
        if self.left and not self.reached and is_there and acted is self.fault.acted:
            self.reached = True
            self.fault.happens(self, group)


def _fails(how: str) -> Callable[[Scene, SimGroup], None]:
    def happen(scene: Scene, group: SimGroup) -> None:
        restore = group.group.restore
        is_repeat = (
            restore is not None and restore.newest_step is not None and not group.group.generation.has_progressed
        )  # its errors cost no budget
        is_running = any(rank.ended_at is None for rank in group.ranks) and group.group.stage != CoordinatorState.STOPPING
        scene.bug |= how == "bug" and is_running and not is_repeat
        group.rank_fails(how, scene.now)

    return happen


def _forgets_and_fails(nodes: slice) -> Callable[[Scene, SimGroup], None]:
    def happen(scene: Scene, group: SimGroup) -> None:
        for agent in group.agents[nodes]:
            agent.loses_memory()
        group.rank_fails("kill", scene.now)

    return happen


def _cancel(scene: Scene, group: SimGroup) -> None:
    scene.run.service.cancel(scene.run.jobs[0], None)


def _suspend(scene: Scene, group: SimGroup) -> None:
    scene.run.service.suspend(scene.run.jobs[0])


def _agent(back_in: float) -> Callable[[Scene, SimGroup], None]:
    return lambda scene, group: group.agent_dies(scene.now, back_in)


def _node(scene: Scene, group: SimGroup) -> None:
    down = scene.run.cluster.down
    down.add(group.group.spec.nodes[-1].node_id)
    scene.calm.append(down.clear)


def _node_for_good(scene: Scene, group: SimGroup) -> None:
    scene.run.cluster.down.add(group.spec.nodes[0].node_id)


def _unplug(scene: Scene, group: SimGroup) -> None:
    cluster = scene.run.cluster
    cluster.unplugged[group.group.spec.nodes[0].node_id] = scene.now
    scene.calm.append(lambda: cluster.unplugged.clear())


def _drain(scene: Scene, group: SimGroup) -> None:
    scene.run.cluster.draining = {group.group.spec.nodes[0].node_id}


def _coordinator(forgets: bool) -> Callable[[Scene, SimGroup], None]:
    return lambda scene, group: group.coordinator_dies(scene.now, 3.0, forgets)


def _silent(scene: Scene, group: SimGroup) -> None:
    group.silent_until = scene.now + 20.0


def _vanishes(scene: Scene, group: SimGroup) -> None:
    scene.calm.append(lambda: scene.run.cluster.vanish(group.key))


def _server(crash: str) -> Callable[[Scene, SimGroup], None]:
    return lambda scene, group: setattr(scene.run.store, "crash", crash)


def _orders(fate: str) -> Callable[[Scene, SimGroup], None]:
    def happen(scene: Scene, group: SimGroup) -> None:
        group.orders = fate
        scene.calm.append(lambda: setattr(group, "orders", "done"))

    return happen


def _calls(fate: str) -> Callable[[Scene, SimGroup], None]:
    return lambda scene, group: setattr(scene.run.cluster, "calls", fate)


MOMENTS = {
    "placing": Moment(CoordinatorState.PLACING),
    "warming": Moment(CoordinatorState.WARMING),
    "warming again": Moment(CoordinatorState.WARMING, _agent(0.5)),
    "locating": Moment(CoordinatorState.LOCATING),
    "locating again": Moment(CoordinatorState.LOCATING, _forgets_and_fails(slice(None))),
    "staging": Moment(CoordinatorState.STAGING, _forgets_and_fails(slice(None))),
    "fetching": Moment(CoordinatorState.TRAINING, _forgets_and_fails(slice(1, None)), fetching=True),
    "launching": Moment(CoordinatorState.LAUNCHING),
    "launching again": Moment(CoordinatorState.LAUNCHING, _fails("kill")),
    "training": Moment(CoordinatorState.TRAINING),
    "training again": Moment(CoordinatorState.TRAINING, _fails("kill")),
    "stopping": Moment(CoordinatorState.STOPPING, _fails("kill")),
    "replacing": Moment(CoordinatorState.REPLACING, _node_for_good),
    "fetching for a newcomer": Moment(CoordinatorState.TRAINING, _node_for_good, fetching=True),
    "fetching from a drained node": Moment(CoordinatorState.TRAINING, _drain, fetching=True),
    "finishing": Moment(CoordinatorState.FINISHING),
    "ending": Moment(CoordinatorState.ENDING, _cancel, JobState.CANCELLED),
    "saving": Moment(CoordinatorState.SAVING, _suspend),
    "closing": Moment(CoordinatorState.CLOSING),
    "closing, failed": Moment(CoordinatorState.CLOSING, _fails("bug"), JobState.FAILED),
    "ended": Moment(CoordinatorState.ENDED),
    "ended, failed": Moment(CoordinatorState.ENDED, _fails("bug"), JobState.FAILED),
    "ended, cancelled": Moment(CoordinatorState.ENDED, _cancel, JobState.CANCELLED),
    "saving, failed": Moment(CoordinatorState.SAVING, _fails("bug"), JobState.FAILED),
}
FAULTS = {
    "none": Fault(lambda scene, group: None),
    "kill": Fault(_fails("kill"), acted=True),
    "hang": Fault(_fails("hang"), acted=True),
    "bug": Fault(_fails("bug"), acted=True),
    "agent": Fault(_agent(0.5)),
    "agent, long": Fault(_agent(100.0), acted=True),
    "node": Fault(_node),
    "unplugged": Fault(_unplug),
    "drained": Fault(_drain),
    "coordinator": Fault(_coordinator(forgets=False)),
    "coordinator, forgetful": Fault(_coordinator(forgets=True)),
    "coordinator, later": Fault(_coordinator(forgets=False), acted=True),
    "vanishes": Fault(_vanishes, acted=True),
    "silent": Fault(_silent),
    "server, not saved": Fault(_server("before")),
    "server, saved": Fault(_server("after")),
    "orders lost": Fault(_orders("lost")),
    "orders late": Fault(_orders("late")),
    "orders twice": Fault(_orders("twice")),
    "calls lost": Fault(_calls("lost")),
    "calls late": Fault(_calls("late")),
    "calls twice": Fault(_calls("twice")),
}


def test_every_state_has_its_moment() -> None:
    assert {moment.stage for moment in MOMENTS.values()} == set(CoordinatorState)


REGRESSIONS = {("finishing", "node")}
# CI takes every twelfth pair, which covers each moment and each fault.
PAIRS = [
    (moment, fault) if (m + f) % 12 == 0 or (moment, fault) in REGRESSIONS else pytest.param(moment, fault, marks=pytest.mark.exhaustive)
    for m, moment in enumerate(MOMENTS)
    for f, fault in enumerate(FAULTS)
]


@pytest.mark.slow
@pytest.mark.parametrize(("moment", "fault"), PAIRS)
def test_every_fault_at_every_moment(moment: str, fault: str) -> None:
    run = Run(seed=0, nodes=4)
    run.dice.faults = False
    scene = Scene(run, MOMENTS[moment], FAULTS[fault])
    run.cluster.watch = scene.watch
    run.submit(SPEC)
    try:
        job = _to_the_end(scene)
        assert scene.reached, f"{moment} was never reached; the job is {job.state}"
        assert job.state in _right(scene, fault), f"{job.state} {job.reason}: {job.message}"
        attempts = run.store.attempts(job.id)
        check_verdict(job, attempts, user_error=scene.bug)
        assert all(attempt.state is AttemptState.ENDED for attempt in attempts)
        if job.state is JobState.SUCCEEDED:
            still_open = [incident for incident in run.store.incidents(job.id, 100, None)[0] if incident.recovered_at is None]
            assert not still_open
    finally:
        run.engine.dispose()


def _right(scene: Scene, fault: str) -> set[JobState]:
    """Return the acceptable final states. If an outcome was lost with the group, the next attempt may reach its own."""
    ends = scene.moment.ends
    if ends is JobState.SUCCEEDED and scene.bug:
        return {JobState.FAILED}
    return {ends, JobState.SUCCEEDED} if ends is JobState.FAILED and fault == "vanishes" else {ends}


def _to_the_end(scene: Scene) -> Job:
    run = scene.run
    until, calm_at = scene.now + ENDS_S, None
    trained, turned_at = False, scene.now
    while scene.now < until:
        run.clock.at += 0.5
        run.cluster.advance()
        if scene.calm and calm_at is None:
            calm_at = scene.now + 0.25 + 8.0 * (scene.fault is not FAULTS["vanishes"])
        if calm_at is not None and scene.now >= calm_at:
            for end in scene.calm:
                end()
            scene.calm, calm_at = [], None
        trains = calm_at is None and any(group.group.stage is CoordinatorState.TRAINING for group in run.cluster.groups.values())
        if trains and trained and scene.now < turned_at + QUIET_S:
            continue
        run.turn()
        trained, turned_at = trains, scene.now
        run.check_now()
        job = run.job(run.jobs[0])
        if job.state is JobState.SUSPENDED:
            run.service.resume(job.id)
        if job.state.final and not run.cluster.groups and not run.cluster.late and not run.unfinished():
            return job
    return run.job(run.jobs[0])
