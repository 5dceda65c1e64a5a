"""Random clusters, projects and jobs in a replay: preemptions end, no job starves, and quotas and limits hold."""

import math
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.replay import Job, Replay
from orchestrator.accounts.model import ANY_TYPE, Project
from orchestrator.scheduling.model import SchedulerConfig
from orchestrator.scheduling.rules.scheduler import SchedulingResult
from tests.orchestrator.scheduling.floor import node_capacities, wants

pytestmark = pytest.mark.slow

NAMES = ("a", "b", "c")
HOUR = 3600.0
EXAMPLES = settings(max_examples=120, deadline=None, derandomize=True, database=None)


@st.composite
def clusters(draw: st.DrawFn) -> tuple[list[str], SchedulerConfig]:
    """The quotas promise no more than there is."""
    types = draw(st.lists(st.sampled_from(["H100", "H100", "A100"]), min_size=1, max_size=7))
    left, projects = Counter(types) if draw(st.booleans()) else Counter({ANY_TYPE: len(types)}), {}
    for name in NAMES:
        quota = {kind: draw(st.integers(0, nodes)) for kind, nodes in left.items()} if draw(st.booleans()) else {}
        left.subtract(quota)
        limit = draw(st.sampled_from([None, None, 8 * sum(quota.values()) + 8]))
        projects[name] = Project(name, {kind: 8 * nodes for kind, nodes in quota.items()}, limit, draw(st.sampled_from([1.0, 1.0, 3.0])))
    return types, SchedulerConfig(draw(st.sampled_from(["fifo", "least_run_time"])), projects=projects)


@st.composite
def jobs(draw: st.DrawFn, seconds: st.SearchStrategy[float], span_s: float) -> list[Job]:
    made = []
    for number in range(draw(st.integers(2, 14))):
        nodes = draw(st.sampled_from([1, 1, 1, 2, 3, 5]))
        fewest = draw(st.sampled_from([nodes, nodes, max(1, nodes - 1), 1]))
        request = wants(
            f"{number:02}", draw(st.sampled_from([0, 1, 2, 4, 8, 8])), nodes, min_nodes=fewest,
            project=draw(st.sampled_from(NAMES)), priority=draw(st.sampled_from([50, 50, 70])),
            preemptible=draw(st.sampled_from([True, True, True, False])), created_at=draw(st.floats(0, span_s)),
        )  # fmt: skip
        made.append(Job(request, draw(seconds)))
    return made


def check_pass(cluster: Replay, decided: SchedulingResult) -> None:
    """The replay itself refuses to give out capacity that is not free."""
    for name, project in cluster.rules.projects.items():
        own = [job.holder for job in cluster.running.values() if job.holder and job.request.project == name]
        assert not project.quota or sum(holder.gpus for holder in own if not holder.preemptible) <= sum(project.quota.values())
        assert project.limit is None or decided.accounts[name].used_gpus <= project.limit
    assert not any(job.preemptions for job in cluster.running.values() if not job.request.preemptible)


@pytest.mark.exhaustive
@EXAMPLES
@given(clusters(), jobs(st.just(1e9), 60.0))
def test_without_arrivals_and_new_levels_preemptions_end(made: tuple[list[str], SchedulerConfig], endless: list[Job]) -> None:
    """No minimum run slows a circle of preemptions down, and the run ends before the first level does."""
    cluster = Replay(node_capacities(made[0]), replace(made[1], min_run_s=0.0), switch_s=0.3, after_pass=check_pass)
    cluster.submit(endless)
    cluster.run(until=400.0)
    passes = cluster.passes
    cluster.run(until=800.0)
    assert cluster.passes == passes


@EXAMPLES
@given(clusters(), jobs(st.floats(60.0, 6 * HOUR), 4 * HOUR))
def test_every_job_ends_that_an_idle_cluster_would_start(made: tuple[list[str], SchedulerConfig], finite: list[Job]) -> None:
    cluster = Replay(node_capacities(made[0]), made[1], after_pass=check_pass)
    cluster.submit(finite)
    cluster.run()
    assert not cluster.running
    for job in (job for job in finite if job.ended_at is None):
        alone = Replay(node_capacities(made[0]), made[1])
        alone.submit([again := Job(job.request, 1.0)])
        alone.run()
        assert again.ended_at is None


@pytest.mark.exhaustive
@settings(EXAMPLES, max_examples=25)
@given(
    st.sampled_from(["fifo", "least_run_time"]),
    st.sampled_from(["one project", "two borrowers", "two quotas"]),
    st.lists(st.tuples(st.sampled_from([1, 4, 8]), st.floats(400.0, 2000.0)), min_size=1, max_size=4),
    st.booleans(),
)
def test_an_endless_stream_of_small_jobs_starves_no_large_one(order: str, kind: str, small: list[tuple[int, float]], resumes: bool) -> None:
    projects = {"a": Project("a", {ANY_TYPE: 16}), "b": Project("b", {ANY_TYPE: 8})} if kind == "two quotas" else {}
    rules = SchedulerConfig(order, max_wait_s=2 * HOUR, projects=projects)  # type: ignore[arg-type]
    large = Job(wants("large", nodes=2 if projects else 3, project="a", created_at=1000.0), HOUR)
    cluster, at, stream = Replay(node_capacities(["H100"] * 3), rules), 0.0, list[Job]()
    while at < 5 * HOUR:  # they ask for the whole cluster
        gpus, seconds = small[len(stream) % len(small)]
        request = wants(f"{len(stream):05}", gpus, project="a" if kind == "one project" else "b", created_at=at, preemptible=resumes)
        stream.append(Job(request, seconds))
        at += gpus * seconds / 24
    cluster.submit([large, *stream])
    cluster.run(until=5 * HOUR)
    assert (large.ended_at or math.inf) < 4.5 * HOUR
