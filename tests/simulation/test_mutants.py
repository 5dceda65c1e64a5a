"""The simulation finds broken rules. Each test removes one rule from the product, and a checker must detect that."""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from orchestrator.costs.rules import booking
from orchestrator.jobs.model.entities import OVER_AFTER_S, AbsenceKind, GroupAbsence, GroupPresence, GroupView
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle import transitions
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.store import sql_store
from orchestrator.nodes.model.node import NodeSelector
from tests.simulation.checks import Violation
from tests.simulation.driver import Run
from tests.simulation.group import SLOW_FENCE_S
from tests.simulation.scenarios import fault_free_run, job, start_training, wait_for_recovery, wait_until
from workers.policy import active_nodes, lost_nodes

SEEDS = 60
Patch = Callable[[pytest.MonkeyPatch], None]


def removal_is_not_awaited(patch: pytest.MonkeyPatch) -> None:
    def removing(d: JobDecision, view: GroupView, removed: bool, problem: str | None) -> None:
        real(d, replace(view, presence=GroupPresence.ABSENT), True, problem)

    real = transitions._handle_removal
    patch.setattr(transitions, "_handle_removal", removing)


def silence_is_death(patch: pytest.MonkeyPatch) -> None:
    def decide(job: Any, attempt: Any, view: GroupView | None, *rest: Any) -> Any:
        if view is not None and view.presence is GroupPresence.SILENT and attempt.state is not AttemptState.REMOVING:
            view = replace(view, presence=GroupPresence.ABSENT, absence=GroupAbsence(AbsenceKind.GROUP))
        return real(job, attempt, view, *rest)

    real = transitions.decide_job
    patch.setattr(transitions, "decide_job", decide)
    patch.setitem(OVER_AFTER_S, AbsenceKind.GROUP, 0.0)


def a_node_that_is_cut_off_is_dead(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(OVER_AFTER_S, AbsenceKind.NODE, 0.0)


def absence_is_timed_by_the_wall_clock(patch: pytest.MonkeyPatch) -> None:
    """Compare this server's clock with a time that another server may have saved."""

    def is_over(d: JobDecision, view: GroupView) -> bool:
        since = d.job.unreachable_since or d.attempt.ended_at or d.now
        absence = view.absence and replace(view.absence, for_s=max(view.absence.for_s, d.now - since))
        return real(d, replace(view, absence=absence))

    real = JobDecision.have_ranks_expired
    patch.setattr(JobDecision, "have_ranks_expired", is_over)


def a_lost_attempt_ends_the_job(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transitions, "relaunch_job", lambda d: d.set_job_state(JobState.FAILED, "BudgetSpent", "", ended_at=d.now))


def the_database_takes_an_old_fence(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sql_store, "guard_lease", lambda connection, fence: None)


def a_lost_node_is_replaced_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lost_nodes, "_have_ranks_ended", lambda *_, **__: True)


def every_job_may_shrink(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(active_nodes, "list_allowed_sizes", lambda group: list(range(group.spec.resources.nodes, 0, -1)))


def replicas_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("workers.policy.integrity.replicas.judge_digests", lambda *_: None)


def retention_ignores_nan(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("workers.policy.machine.handle_divergence", lambda *_: None)
    patch.setattr("workers.policy.checkpointing._rank_by_worth", lambda _, valid: [entry.url for entry in valid])


def a_spare_has_any_type(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NodeSelector, "agreeing_with", lambda self, held: self)


def a_fifth_of_a_second_is_billed_twice(patch: pytest.MonkeyPatch) -> None:
    extend = booking.extend_periods
    patch.setattr(booking, "extend_periods", lambda periods, end, steps: extend(periods, max(end, periods[-1].end) + 0.2, steps))


def random_faults(seed: int) -> None:
    Run(seed).run_random_faults()


def lose_the_only_node(seed: int) -> None:
    """The node is cut off while the clocks of the servers jump ahead. Random runs mostly replace nodes instead."""

    def relaunched() -> bool:
        for clock in run.clocks:
            clock.skew += 30.0
        return job(run).attempt == 2

    run = fault_free_run(2, seed)
    start_training(run, nodes=1)
    run.cluster.down.add("node0")
    wait_until(run, relaunched)


def cut_off_a_node(seed: int) -> None:
    """Its ranks run on for a while, and a spare is ready."""
    run = fault_free_run(3, seed)
    start_training(run, nodes=2, spare_nodes=1).agents[1].network_s = SLOW_FENCE_S
    run.wait(1)
    run.cluster.down.add("node1")
    wait_for_recovery(run)


def drain_a_node_that_the_script_needs(seed: int) -> None:
    run = fault_free_run(2, seed)
    start_training(run, nodes=2, min_nodes=1)
    run.cluster.draining.add("node1")
    run.wait(60)


def flip_a_bit(seed: int) -> None:
    run = fault_free_run(2, seed)
    start_training(run, nodes=2).bit_flips(1)
    run.wait(60)


def save_nan(seed: int) -> None:
    run = fault_free_run(1, seed)
    group = start_training(run)
    group.reports_nan = False
    group.gets_nan()
    run.wait(600)


def mix_gpu_types(seed: int) -> None:
    run = fault_free_run(2, seed)
    run.cluster.labels = {"node0": {"gpu_type": "H100"}, "node1": {"gpu_type": "A100"}}
    start_training(run, spare_nodes=1, gpus_per_node=1)


TWO_COPIES = "one live group|nothing is left behind|a suspended job has no group"
MUTANTS: dict[Patch, tuple[Callable[[int], None], str]] = {
    removal_is_not_awaited: (random_faults, f"{TWO_COPIES}|no group is left"),
    silence_is_death: (random_faults, "a group is lost when it is gone"),
    a_lost_attempt_ends_the_job: (random_faults, "a verdict has a cause"),
    the_database_takes_an_old_fence: (random_faults, "who lost the lease writes nothing"),
    a_lost_node_is_replaced_at_once: (cut_off_a_node, "never two live copies"),
    every_job_may_shrink: (drain_a_node_that_the_script_needs, "shrinks only as far as allowed"),
    a_fifth_of_a_second_is_billed_twice: (random_faults, "buckets add up to the held time"),
    a_node_that_is_cut_off_is_dead: (lose_the_only_node, TWO_COPIES),
    absence_is_timed_by_the_wall_clock: (lose_the_only_node, TWO_COPIES),
    replicas_are_not_compared: (flip_a_bit, "never mixes replicas"),
    retention_ignores_nan: (save_nan, "the last good state"),
    a_spare_has_any_type: (mix_gpu_types, "one GPU type at a time"),
}


@pytest.mark.parametrize("broken", MUTANTS)
def test_what_a_mutant_replaces_still_exists(broken: Patch, monkeypatch: pytest.MonkeyPatch) -> None:
    """The default run skips the slow mutants, but it must fail as soon as a name that one of them replaces has moved."""
    broken(monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize(
    "broken", [pytest.param(broken, marks=[pytest.mark.exhaustive] * (play is random_faults)) for broken, (play, _) in MUTANTS.items()]
)
def test_a_broken_rule_is_found(broken: Patch, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    broken(monkeypatch)
    play, rule = MUTANTS[broken]
    with pytest.raises(Violation, match=rule):
        run_seeds(play)


def run_seeds(play: Callable[[int], None]) -> None:
    for seed in range(SEEDS):
        play(seed)


@pytest.mark.exhaustive
@pytest.mark.parametrize("play", [play for play in dict(MUTANTS.values()) if play is not random_faults])
def test_the_real_rules_pass_where_a_mutant_fails(play: Callable[[int], None]) -> None:
    play(0)
