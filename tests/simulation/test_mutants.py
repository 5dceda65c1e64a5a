"""The simulation finds broken rules. Each test removes one rule from the product, and some seed must detect that."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from orchestrator.adapters.db import store
from orchestrator.core.lifecycle import transitions
from orchestrator.core.lifecycle.decision import JobDecision
from orchestrator.core.model.absence import OVER_AFTER_S, AbsenceKind, GroupAbsence
from orchestrator.core.model.entities import GroupPresence, GroupView
from orchestrator.core.model.states import AttemptState, JobState
from orchestrator.loop import leadership
from tests.simulation.checks import Violation
from tests.simulation.driver import Run
from tests.simulation.scenarios import training, until
from workers.policy.membership import active_nodes, lost_nodes

SEEDS = 200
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


def a_clock_tells_for_how_long(patch: pytest.MonkeyPatch) -> None:
    """That of the server that looks, beside what another one has saved."""

    def is_over(d: JobDecision, view: GroupView) -> bool:
        since = d.job.unreachable_since or d.attempt.ended_at or d.now
        absence = view.absence and replace(view.absence, for_s=max(view.absence.for_s, d.now - since))
        return real(d, replace(view, absence=absence))

    real = transitions._is_over
    patch.setattr(transitions, "_is_over", is_over)


def a_lost_attempt_ends_the_job(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transitions, "relaunch_job", lambda d: d.set_job_state(JobState.FAILED, "BudgetSpent", "", ended_at=d.now))


def the_database_takes_an_old_fence(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(store, "guard_lease", lambda connection, fence: None)
    patch.setattr(leadership, "HOLD_S", 1e9)


def a_lost_node_is_replaced_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lost_nodes, "_have_ranks_ended", lambda *_, **__: True)


def every_job_may_shrink(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(active_nodes, "list_allowed_sizes", lambda group: list(range(group.spec.resources.nodes, 0, -1)))


TWO_COPIES = "one live group|nothing is left behind|a suspended job has no group"
MUTANTS: dict[Patch, str] = {
    removal_is_not_awaited: "one live group|nothing is left behind|no group is left|has no group",
    silence_is_death: "a group is lost when it is gone",
    a_lost_attempt_ends_the_job: "a verdict has a cause",
    the_database_takes_an_old_fence: "who lost the lease writes nothing",
    a_node_that_is_cut_off_is_dead: TWO_COPIES,
    a_clock_tells_for_how_long: TWO_COPIES,
    a_lost_node_is_replaced_at_once: "never two live copies",
    every_job_may_shrink: "shrinks only as far as allowed",
}
NEED_A_RELAUNCH = {a_node_that_is_cut_off_is_dead, a_clock_tells_for_how_long}  # rare in random runs, which mostly replace nodes
AFTER_MANY_SEEDS = {
    removal_is_not_awaited,
    a_lost_attempt_ends_the_job,
    a_lost_node_is_replaced_at_once,
    every_job_may_shrink,
    the_database_takes_an_old_fence,
}


@pytest.mark.parametrize("broken", MUTANTS)
def test_what_a_mutant_replaces_still_exists(broken: Patch, monkeypatch: pytest.MonkeyPatch) -> None:
    """The default run skips the slow mutants, but it must fail as soon as a name that one of them replaces has moved."""
    broken(monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("broken", "rule"),
    [pytest.param(broken, rule, marks=pytest.mark.exhaustive if broken in AFTER_MANY_SEEDS else ()) for broken, rule in MUTANTS.items()],
)
def test_a_broken_rule_is_found(broken: Patch, rule: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    broken(monkeypatch)
    with pytest.raises(Violation, match=rule):
        run_seeds(lose_the_only_node if broken in NEED_A_RELAUNCH else lambda seed: Run(seed).whole())


def run_seeds(run: Callable[[int], None]) -> None:
    for seed in range(SEEDS):
        run(seed)


def lose_the_only_node(seed: int) -> None:
    """The node is cut off while the clocks of the servers jump ahead."""
    run = Run(seed, nodes=2, cuts_off=True)
    run.dice.faults = False

    def relaunched() -> bool:
        for clock in run.clocks:
            clock.skew += 30.0
        return run.job(run.jobs[0]).attempt == 2

    try:
        training(run, nodes=1)
        run.cluster.down.add("node0")
        until(run, relaunched)
    finally:
        run.engine.dispose()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_relaunch_breaks_no_rule(seed: int) -> None:
    lose_the_only_node(seed)
