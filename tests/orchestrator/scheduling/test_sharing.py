"""Backfill, preemption and quotas as tables: who starts, who makes room, and how."""

from dataclasses import replace
from typing import Any

import pytest

from orchestrator.accounts.model import Project
from orchestrator.scheduling.model import PlacementRequest, RunningJob, SchedulerConfig
from orchestrator.scheduling.rules.preemption import CLAIM_TIMEOUT_S, CONFIRM_S
from tests.orchestrator.scheduling.floor import NOW, decide, holds, outcome, quotas, wants

NO_PREEMPT: dict[str, Any] = {"preemptible": False}
YOUNG: dict[str, Any] = {"created_at": 20.0}
A, B = {"project": "a"}, {"project": "b"}
Case = tuple[Any, list[Any], dict[str, str]]

# Each case has the nodes, the running (``holds``) and waiting (``wants``) jobs, and the expected ``outcome``.
BACKFILL: dict[str, Case] = {
    "a job without GPUs starts beside a reservation": (
        8, [holds("x", "0", **NO_PREEMPT), wants("big", nodes=8), wants("cpu", 0, **NO_PREEMPT, **YOUNG)], {"cpu": "0"},
    ),
    "a waiting job reserves only the nodes that it will use": (
        ["H100", "H100", "A100"], [holds("x", "0", **NO_PREEMPT), wants("big", nodes=2), wants("y", **NO_PREEMPT, **YOUNG)], {"y": "2"},
    ),
    "a waiting job reserves only the GPUs that it needs": (
        2, [holds("x", "0", **NO_PREEMPT), wants("big", 6, 2), wants("y", 2, **NO_PREEMPT, **YOUNG),
            wants("z", 1, **NO_PREEMPT, created_at=30.0)], {"y": "1"},
    ),
    "a job that can resume fills the gap": (2, [holds("x", "0", **NO_PREEMPT), wants("big", nodes=2), wants("y", **YOUNG)], {"y": "1"}),
    "a job that cannot resume leaves the gap": (
        2, [holds("x", "0", **NO_PREEMPT), wants("big", nodes=2), wants("y", **NO_PREEMPT, **YOUNG)], {},
    ),
    "a job that the waiting one could not preempt leaves the gap": (
        2, [holds("x", "0", **NO_PREEMPT), wants("big", nodes=2, overdue=True), wants("y", **B, **YOUNG)], {},
    ),
    "only the first waiting job has a reservation": (
        ["H100", "H100", "A100", "A100"],
        [holds("x", "0", **NO_PREEMPT), holds("z", "2", **NO_PREEMPT), wants("first", nodes=2, gpu_type="H100"),
            wants("second", nodes=2, gpu_type="A100", created_at=1.0),
            wants("y", **NO_PREEMPT, **YOUNG)], {"y": "3"},
    ),
    "the filler steps aside when the owner's turn comes": (2, [holds("y", "1"), wants("big", nodes=2)], {"big": "suspend y"}),
    "a job starts small": (3, [holds("x", "0", **NO_PREEMPT), wants("elastic", nodes=3, min_nodes=2)], {"elastic": "12"}),
}  # fmt: skip

PREEMPTION: dict[str, Case] = {
    "priority": (1, [holds("x", "0"), wants("w", priority=51, **YOUNG)], {"w": "suspend x"}),
    "an older job is not preempted": (1, [holds("x", "0"), wants("w", **YOUNG)], {}),
    "a job that cannot resume is not preempted": (1, [holds("x", "0", **NO_PREEMPT), wants("w", priority=99)], {}),
    "a recovering job is not preempted": (1, [holds("x", "0", cannot_yield=True), wants("w")], {}),
    "a victim finishes its minimum run": (1, [holds("x", "0", protected_until=NOW + 1), wants("w")], {"w": "later suspend x"}),
    "a victim past its minimum run goes first": (
        2, [holds("x", "0", 8, protected_until=NOW + 1, **YOUNG), holds("y", "1"), wants("w")], {"w": "suspend y"},
    ),
    "no job moves in while the minimum run ends": (
        2, [holds("x", "0", protected_until=NOW + 1), wants("w", nodes=2), wants("y", **YOUNG)], {"w": "later suspend x"},
    ),
    "enough GPUs on the wrong nodes are no reason": (
        2, [holds("x", "0", 4), holds("y", "1", 4), holds("f", "01", 4, **NO_PREEMPT), wants("w")], {},
    ),
    "all victims are on the chosen node": (
        2, [holds("x", "0", 4), holds("y", "0", 4), holds("z", "1", 4, **YOUNG), holds("f", "1", 4, **NO_PREEMPT), wants("w")],
        {"w": "suspend x, suspend y"},
    ),
    "a small request does not evict a large job": (5, [holds("big", "0123", **YOUNG), holds("x", "4"), wants("w", 1)], {"w": "suspend x"}),
    "one victim is enough for two nodes": (
        4, [holds("pair", "02", switch_s=10), holds("x", "1", switch_s=12), holds("y", "3", switch_s=12), wants("w", nodes=2)],
        {"w": "suspend pair"},
    ),
    "the job that saves faster goes": (
        2, [holds("x", "0", switch_s=90, **YOUNG), holds("y", "1", switch_s=5), wants("w")], {"w": "suspend y"},
    ),
    "no more victims than necessary": (1, [*(holds(name, "0", 2) for name in "xyz"), wants("w", 4)], {"w": "suspend z"}),
    "the lowest priority goes first": (2, [holds("x", "0", priority=10, switch_s=90), holds("y", "1"), wants("w")], {"w": "suspend x"}),
    "a job that is ending is waited for": (2, [holds("x", "0", leaving=True), holds("y", "1"), wants("w")], {"w": "soon"}),
    "two jobs do not count on one victim": (1, [holds("x", "0"), wants("v"), wants("w", created_at=1.0)], {"v": "suspend x"}),
    "an idle spare goes first": (
        3, [holds("x", "01", spare_nodes=frozenset("1"), **NO_PREEMPT), holds("y", "2", **YOUNG), wants("w")], {"w": "spare x"},
    ),
    "a victim does not move to free capacity": (2, [holds("x", "0", 4), holds("f", "1", 4, **NO_PREEMPT), wants("w")], {"w": "suspend x"}),
    "a spare preempts no job": (1, [holds("x", "0"), wants("w", only_spares=True)], {}),
    "a replacement preempts a job": (1, [holds("x", "0"), wants("w", is_replacement=True)], {"w": "suspend x"}),
    "age alone does not count within a level": (1, [holds("x", "0", level=2), wants("w", level=2)], {}),
    "a lower level preempts a higher one": (1, [holds("x", "0", level=2), wants("w", level=1, **YOUNG)], {"w": "suspend x"}),
}  # fmt: skip

HALVES = quotas(a=8, b=8)
TYPED = quotas(a=Project("a", {"H100": 8}), b=Project("b", {"A100": 8}))
LIMITED = quotas(a=Project("a", limit=8))
WEIGHTED = quotas(a=Project("a", weight=3), b=Project("b"))
QUOTAS: dict[str, tuple[SchedulerConfig, Any, list[Any], dict[str, str]]] = {
    "idle quota is lent": (HALVES, 2, [holds("x", "0", **A), wants("w", **A, **YOUNG)], {"w": "1"}),
    "lent quota is taken back, whatever the age": (
        HALVES, 2, [holds("x", "0", **A, created_at=1.0), holds("y", "1", **A), wants("w", **B, **YOUNG)], {"w": "suspend y"},
    ),
    "a job within its quota is not preempted for a borrower": (
        HALVES, 2, [holds("x", "0", **A), holds("y", "1", **B), wants("w", **B, priority=50, **YOUNG)], {},
    ),
    "the owner of a quota goes before an older borrower": (
        HALVES, 2, [holds("x", "0", **A, created_at=0.0), wants("v", **A, created_at=1.0), wants("w", **B, **YOUNG)], {"w": "1"},
    ),
    "priority counts only inside a project": (
        HALVES, 2, [holds("x", "0", **A), holds("y", "1", **B), wants("w", **B, priority=100)], {"w": "suspend y"},
    ),
    "a job that cannot be preempted does not borrow": (
        HALVES, 2, [holds("x", "0", **A, **NO_PREEMPT), wants("w", **A, **NO_PREEMPT)], {"w": "QUOTA"},
    ),
    "a preemptible job leaves the quota to one that is not": (
        HALVES, 2, [holds("x", "0", **A), wants("w", **A, **NO_PREEMPT, **YOUNG)], {"w": "1"},
    ),
    "the preemptible job of a project is its borrower": (
        HALVES, 2, [holds("x", "0", **A), holds("f", "1", **A, **NO_PREEMPT, **YOUNG), wants("w", **B)], {"w": "suspend x"},
    ),
    "unpreemptible jobs without a quota get only what no quota covers": (
        quotas(a=8), 2, [wants("v", **NO_PREEMPT), wants("w", **NO_PREEMPT, **YOUNG)], {"v": "0", "w": "QUOTA"},
    ),
    "a job that is leaving uses no quota": (
        HALVES, 2, [holds("x", "0", **A, **NO_PREEMPT, leaving=True), wants("w", **A, **NO_PREEMPT)], {"w": "1"},
    ),
    "a quota is for its GPU type": (TYPED, ["A100", "H100"], [wants("w", **A, **NO_PREEMPT)], {"w": "1"}),
    "another type is borrowed": (TYPED, ["A100", "H100"], [holds("x", "0", **A), wants("w", **B, **YOUNG)], {"w": "suspend x"}),
    "no quota reclaims another GPU type": (TYPED, ["A100", "H100"], [holds("x", "0", **B), wants("w", gpu_type="A100", **A)], {}),
    "the limit holds although GPUs are free": (LIMITED, 2, [holds("x", "0", **A), wants("w", **A, **YOUNG)], {"w": "LIMIT"}),
    "a higher priority swaps within the limit": (LIMITED, 2, [holds("x", "0", **A), wants("w", **A, priority=60)], {"w": "suspend x"}),
    "borrowers share by weight": (
        WEIGHTED, 4, [*(wants(f"a{n}", **A, created_at=10.0 + n) for n in range(4)),
            *(wants(f"b{n}", **B, created_at=n) for n in range(4))],
        {"a0": "0", "a1": "1", "b0": "2", "a2": "3"},
    ),
    "borrowers never preempt each other": (quotas(), 2, [holds("x", "0", **A), holds("y", "1", **A, **YOUNG), wants("w", **B)], {}),
    "a job that has waited too long goes before a project that borrows less": (
        quotas(), 2, [holds("x", "0", **A), wants("v", **B), wants("w", **A, **YOUNG, overdue=True)], {"w": "1"},
    ),
    "a quota's owner lends its reserved capacity to a borrower": (
        quotas(a=16), 2, [holds("x", "0", **NO_PREEMPT), wants("big", nodes=2, **A), wants("w", **B, **YOUNG)], {"w": "1"},
    ),
    "jobs of another quota cannot starve a large one": (
        quotas(a=16, b=8), 3, [holds("x", "0", **NO_PREEMPT), holds("y", "1", **NO_PREEMPT), wants("big", nodes=2, **A),
        wants("w", **B, **YOUNG)], {},
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", [*BACKFILL, *PREEMPTION])
def test_who_gets_capacity(case: str) -> None:
    nodes, jobs, expected = (BACKFILL | PREEMPTION)[case]
    assert outcome(decide(nodes, *jobs)) == expected


@pytest.mark.parametrize("case", QUOTAS)
def test_projects_share_gpus_by_quota_limit_and_weight(case: str) -> None:
    rules, nodes, jobs, expected = QUOTAS[case]
    assert outcome(decide(nodes, *jobs, rules=rules)) == expected


@pytest.mark.parametrize(("switch_s", "seconds"), [(0, 300), (15, 300), (60, 1200), (10**4, 3600)])
def test_the_minimum_run_grows_with_the_switch(switch_s: float, seconds: float) -> None:
    assert SchedulerConfig().min_run_for(switch_s) == seconds


@pytest.mark.parametrize(("run_h", "waited_h", "level"), [(0.2, 0, 1), (0.3, 0, 2), (20, 0, 5), (20, 120, 3), (0.2, 120, 1), (20, 240, 0)])
def test_levels_rise_with_run_time_and_fall_with_a_long_wait(run_h: float, waited_h: float, level: int) -> None:
    assert (
        SchedulerConfig("least_run_time").level(3600 * run_h, 3600 * waited_h),
        SchedulerConfig().level(3600 * run_h, 3600 * waited_h),
    ) == (level, 0)


class TestASavedClaim:
    VICTIM = holds("x", "0")
    CLAIMANT = wants("w", claim=decide(1, VICTIM, wants("w")).claims["w"])

    def test_waits_a_moment_for_capacity_that_ray_does_not_list_yet(self) -> None:
        assert self.CLAIMANT.claim is not None
        assert self.CLAIMANT.claim.due_at == NOW + CONFIRM_S

    def test_keeps_the_capacity_from_the_victim_and_from_more_urgent_jobs(self) -> None:
        assert outcome(decide(1, self.CLAIMANT, wants("x", priority=90), wants("urgent", priority=100, is_replacement=True))) == {"w": "0"}

    def test_is_not_planned_again(self) -> None:
        assert outcome(decide(2, self.CLAIMANT, self.VICTIM, holds("cheaper", "1", **YOUNG))) == {"w": "suspend x"}

    def test_ends_when_other_capacity_is_free_sooner(self) -> None:
        assert outcome(decide(2, self.CLAIMANT, self.VICTIM)) == {"w": "1"}

    def test_picks_another_victim_if_this_one_cannot_save(self) -> None:
        assert outcome(decide(2, self.CLAIMANT, replace(self.VICTIM, failed_to_yield=True, cannot_yield=True), holds("y", "1"))) == {
            "w": "suspend y"
        }

    def test_does_not_hit_a_later_attempt(self) -> None:
        assert outcome(decide(1, self.CLAIMANT, replace(self.VICTIM, attempt=2, **NO_PREEMPT))) == {}

    def test_expires(self) -> None:
        assert outcome(decide(1, self.CLAIMANT, replace(self.VICTIM, cannot_yield=True), now=NOW + CLAIM_TIMEOUT_S + 9)) == {}


@pytest.mark.parametrize(("rules", "obstacle"), [(quotas(a=16), "QUOTA"), (quotas(a=Project("a", limit=16)), "LIMIT")])
def test_small_jobs_do_not_starve_a_large_one_of_their_project(rules: SchedulerConfig, obstacle: str) -> None:
    jobs = [holds("x", "0", **A, **NO_PREEMPT), wants("big", nodes=2, **A, **NO_PREEMPT), wants("small", **A, **NO_PREEMPT, **YOUNG)]
    assert outcome(decide(4, *jobs, rules=rules)) == {"big": obstacle, "small": obstacle}
    assert outcome(decide(4, jobs[0], wants("never", nodes=3, **A, **NO_PREEMPT), jobs[2], rules=rules))["small"] == "1"


def test_a_job_within_its_quota_loses_only_its_borrowed_spare() -> None:
    others = [holds("z", "2", switch_s=10, project="c"), wants("w", nodes=2, **B)]
    rules = quotas(a=8, b=16)
    assert outcome(decide(3, holds("x", "01", spare_nodes=frozenset("1"), **A), *others, rules=rules)) == {"w": "spare x, suspend z"}


def test_a_claim_on_capacity_that_a_minimum_run_delays_does_not_bind() -> None:
    running = [holds("x", "01", protected_until=NOW + 3000), holds("y", "2", 4), holds("f", "2", 4, **NO_PREEMPT)]
    decided = decide(3, *running, wants("v", priority=90), wants("w", 4, 2, priority=80))
    assert outcome(decided) == {"v": "later suspend x", "w": "later suspend y"}


@pytest.mark.parametrize("rules", [quotas(a=8), quotas(b=Project("b", limit=0))])
def test_a_claim_ends_with_the_quota_or_limit_that_it_came_from(rules: SchedulerConfig) -> None:
    claim = decide(1, victim := holds("x", "0", **A), wants("w", **B), rules=quotas(b=8)).claims["w"]
    assert decide(1, victim, wants("w", **B, claim=claim), rules=rules).claims == {}


def grows(name: str, nodes: str, **facts: Any) -> PlacementRequest:
    return wants(name, barred_nodes=frozenset(nodes), **{"created_at": 10.0} | facts)


@pytest.mark.parametrize(
    ("nodes", "jobs", "rules", "expected"),
    [
        (5, [holds("e", "0123", **B), holds("x", "4", **A), grows("e", "0123", **B)], quotas(b=16), {}),
        (4, [wants("never", nodes=2, **NO_PREEMPT), wants("small", 1, **NO_PREEMPT, **YOUNG)], quotas(a=24),
         {"never": "QUOTA", "small": "0"}),
        (2, [holds("e", "0", **A, **NO_PREEMPT), grows("e", "0", **A, **NO_PREEMPT),
         wants("small", 4, **A, **NO_PREEMPT, created_at=20.0)], quotas(a=12),
         {"e": "QUOTA", "small": "1"}),
        (4, [holds("high", "01", **A, priority=90), wants("low", 1, **A)], quotas(a=Project("a", {"any": 8}, limit=16)), {"low": "LIMIT"}),
    ],
    ids=[
        "a borrower grows as one",
        "no wait behind what never fits",
        "no wait behind a job that its own GPUs block",
        "priority at the limit",
    ],
)  # fmt: skip
def test_quotas_and_limits_hold_for_growing_and_oversized_jobs(
    nodes: int, jobs: list[PlacementRequest | RunningJob], rules: SchedulerConfig, expected: dict[str, str]
) -> None:
    assert outcome(decide(nodes, *jobs, rules=rules)) == expected


def test_a_job_that_cannot_be_preempted_pushes_older_ones_out_of_the_quota_only_for_idle_gpus() -> None:
    jobs = [holds("old", "0", **A), holds("young", "1", **A, created_at=30.0), wants("w", **A, **NO_PREEMPT, **YOUNG)]
    assert [outcome(decide(nodes, *jobs, rules=quotas(a=8))) for nodes in (2, 3)] == [{"w": "QUOTA"}, {"w": "2"}]
