"""Every kind of fault at every moment of a start, a recovery and an end. The job must always end correctly.

A moment is a decision that changes the group's phase or message, or gives a new kind of order. So a new state needs no entry here.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from itertools import product

import pytest

from orchestrator.jobs.model.states import AttemptState, JobState
from tests.simulation.checks import check_verdict
from tests.simulation.driver import Run
from tests.simulation.group import CHECKPOINT_EVERY, SimGroup
from tests.simulation.scenarios import fault_free_run, incidents, job, rank_starts
from workers.contract.messages import GroupPhase

STEPS = 70
FAULT_S = 8.0  # until a passing fault is over
SPEC = {
    "name": "moment",
    "framework": "plain",
    "command": ["train", str(STEPS)],
    "restart": {"max_user_errors": 0},
    "resources": {"nodes": 2, "cpus_per_node": 1, "processes_per_node": 2},
}
Event = Callable[[Run, SimGroup], object]


@dataclass(frozen=True)
class Scenario:
    """It begins at ``step``, and lasts until new ranks train or the group has ended."""

    begins: Event = lambda run, group: None
    ends: JobState = JobState.SUCCEEDED  # without a further fault
    step: int = CHECKPOINT_EVERY + 10


@dataclass(frozen=True)
class Fault:
    happens: Event
    acted: bool = False  # after the orders that follow from the decision, rather than before


def schedule(run: Run, seconds: float, event: Callable[[], None]) -> None:
    run.cluster.late.append((run.clock.now() + seconds, event))


def rank_fails(how: str, forgetting: slice = slice(0)) -> Event:
    def happen(run: Run, group: SimGroup) -> None:
        for agent in group.agents[forgetting]:
            agent.loses_memory()
        group.rank_fails(how, run.clock.now())

    return happen


def agent_dies(back_in: float) -> Event:
    return lambda run, group: group.agent_dies(run.clock.now(), back_in)


def coordinator_dies(forgets: bool) -> Event:
    return lambda run, group: group.coordinator.dies(run.clock.now(), 3.0, forgets)


def reboot(run: Run, group: SimGroup) -> None:
    run.cluster.down.add(node := group.agents[-1].node_id)
    schedule(run, FAULT_S, lambda: run.cluster.down.discard(node))


def unplug(run: Run, group: SimGroup) -> None:
    run.cluster.unplugged[group.reserved[-1].node_id] = run.clock.now()
    schedule(run, FAULT_S, lambda: run.cluster.unplugged.clear())


def drain(run: Run, group: SimGroup) -> None:
    run.cluster.draining = {group.agents[0].node_id}


def orders_to_agents(fate: str) -> Event:
    def happen(run: Run, group: SimGroup) -> None:
        group.orders = fate
        schedule(run, FAULT_S, lambda: setattr(group, "orders", "done"))

    return happen


def next_call_to_ray(fate: str) -> Event:
    return lambda run, group: setattr(run.cluster, "calls", fate)


SCENARIOS = {
    "start": Scenario(step=0),
    "killed rank": Scenario(rank_fails("kill")),
    "lost agent": Scenario(agent_dies(0.5)),
    "lost memory": Scenario(rank_fails("kill", forgetting=slice(None))),
    "lost node": Scenario(lambda run, group: run.cluster.down.add("node0")),
    "drain": Scenario(drain),
    "suspend": Scenario(lambda run, group: run.service.suspend(run.jobs[0])),
    "cancel": Scenario(lambda run, group: run.service.cancel(run.jobs[0], 5.0), JobState.CANCELLED),
    "failure": Scenario(rank_fails("bug"), JobState.FAILED),
    "success": Scenario(step=STEPS),
}
FAULTS = {
    "kill": Fault(rank_fails("kill"), acted=True),
    "hang": Fault(rank_fails("hang"), acted=True),
    "bug": Fault(rank_fails("bug"), acted=True),
    "stuck": Fault(lambda run, group: group.rank_gets_stuck(-1), acted=True),
    "agent": Fault(agent_dies(0.5)),
    "agent, long": Fault(agent_dies(100.0), acted=True),
    "reboot": Fault(reboot),
    "unplugged": Fault(unplug),
    "drained": Fault(drain),
    "coordinator": Fault(coordinator_dies(forgets=False)),
    "coordinator, forgetful": Fault(coordinator_dies(forgets=True)),
    "coordinator, later": Fault(coordinator_dies(forgets=False), acted=True),
    "vanishes": Fault(lambda run, group: schedule(run, 0, lambda: run.cluster.vanish(group.key)), acted=True),
    "silent": Fault(lambda run, group: setattr(group, "silent_until", run.clock.now() + 20)),
    "server, not saved": Fault(lambda run, group: setattr(run.store, "crash", "before")),
    "server, saved": Fault(lambda run, group: setattr(run.store, "crash", "after")),
    **{f"orders {fate}": Fault(orders_to_agents(fate)) for fate in ("lost", "late", "twice")},
    **{f"calls {fate}": Fault(next_call_to_ray(fate)) for fate in ("lost", "late", "twice")},
}


class ScenarioPlayer:
    """Plays a scenario, with the fault at one of its moments."""

    def __init__(self, run: Run, scenario: Scenario, fault: Fault, moment: int) -> None:
        self.run, self.scenario, self.fault, self.moment = run, scenario, fault, moment
        self.moments = 0  # so far
        self._has_begun = self._is_over = False

    def play(self) -> None:
        run = self.run
        run.cluster.watch = self._watch
        run.submit(SPEC)
        for second in range(3600):
            run.clock.at += 1
            run.cluster.advance()
            for group in run.cluster.groups.values():
                self._begin(group)
            if second % 4 == 0 and self._serve():  # the server's passes are most of what this test costs
                return
        raise TimeoutError(job(run).message)

    def _serve(self) -> bool:
        """Return whether everything has ended."""
        run = self.run
        run.run_server_passes(asleep=1)
        run.check_invariants()
        if run.cluster.groups or run.cluster.late:
            return False
        if job(run).state is JobState.SUSPENDED:
            run.service.resume(run.jobs[0])
        return not run.unfinished()

    def _begin(self, group: SimGroup) -> None:
        if not self._has_begun and (group.report.best_step or 0) >= self.scenario.step:
            self._has_begun = True
            self.scenario.begins(self.run, group)

    def _watch(self, group: SimGroup, acted: bool) -> None:
        self._begin(group)
        if not self._has_begun or self._is_over or acted is not self.fault.acted:
            return
        if self.moments == self.moment:
            self.fault.happens(self.run, group)
        self.moments += 1
        has_new_ranks = len(rank_starts(self.run)) > 1 or not self.scenario.step
        self._is_over = group.report.phase is GroupPhase.ENDED or (group.report.phase is GroupPhase.RUNNING and has_new_ranks)


@cache
def count_moments(scenario: str) -> int:
    run = fault_free_run(seed=0)
    (player := ScenarioPlayer(run, SCENARIOS[scenario], FAULTS["kill"], moment=-1)).play()
    assert job(run).state is SCENARIOS[scenario].ends
    assert player.moments >= 2
    return player.moments


def assert_ends_correctly(scenario: str, fault: str, moment: int) -> None:
    print(f"{fault} at moment {moment}")
    allowed_states = {SCENARIOS[scenario].ends}
    if fault == "bug":
        allowed_states.add(JobState.FAILED)
    if scenario == "failure" and fault == "vanishes":  # the outcome was lost with the group
        allowed_states.add(JobState.SUCCEEDED)
    run = fault_free_run(seed=0)
    (player := ScenarioPlayer(run, SCENARIOS[scenario], FAULTS[fault], moment)).play()
    ended, attempts = job(run), run.store.attempts(run.jobs[0])
    assert player.moments > moment
    assert ended.state in allowed_states, ended.message
    check_verdict(ended, attempts, user_error=JobState.FAILED in allowed_states)
    assert all(attempt.state is AttemptState.ENDED for attempt in attempts)
    assert ended.state is not JobState.SUCCEEDED or all(each.recovered_at for each in incidents(run))


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_job_ends_correctly_after_one_fault_at_each_moment(scenario: str) -> None:
    """The faults take turns, so the scenarios together have each one."""
    first_fault = 7 * list(SCENARIOS).index(scenario)
    for moment in range(count_moments(scenario)):
        assert_ends_correctly(scenario, list(FAULTS)[(first_fault + moment) % len(FAULTS)], moment)


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("stride", [pytest.param(7, marks=pytest.mark.exhaustive), pytest.param(1, marks=pytest.mark.soak)])
def test_a_job_ends_correctly_for_many_pairs_of_fault_and_moment(scenario: str, stride: int) -> None:
    pairs = list(product(range(count_moments(scenario)), FAULTS))
    for moment, fault in pairs[3 * list(SCENARIOS).index(scenario) % stride :: stride]:
        assert_ends_correctly(scenario, fault, moment)


@pytest.mark.exhaustive
def test_a_node_reboots_while_a_finished_job_saves() -> None:
    for moment in range(count_moments("success")):
        assert_ends_correctly("success", "reboot", moment)
