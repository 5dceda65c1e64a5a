"""The part of a reconciler pass that gets free nodes ready to take over running jobs.

It runs after the jobs' actions have started. Nothing is saved. A new server repeats the warm-ups,
which takes a moment on a node that is still warm.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

from orchestrator.core.lifecycle.group_spec import StorageLayout, build_group_spec
from orchestrator.core.model.entities import Attempt, ClusterView, Job, Node
from orchestrator.core.placement.warm_ups import (
    WarmUpKey,
    WarmUpSite,
    WarmUpState,
    choose_warm_ups,
    find_free_nodes,
    find_jobs,
    list_requests,
    warm_up_key,
)
from orchestrator.loop.executor import UserAssigner
from orchestrator.ports import WarmUpBackend
from orchestrator.services.secrets import JobSecrets
from workers.contract.health import HealthReport
from workers.contract.messages import NodePlace
from workers.contract.secrets import Secrets
from workers.system.background import start_thread

_log = logging.getLogger(__name__)
LOOK_S = 2.0  # between looks, unless a warm-up may have to give way
NODES_PER_S = 100  # a large cluster gets fewer looks


class WarmUpPass:
    """Gets free nodes ready to take over running jobs.

    ``frameworks``: those that nodes may keep imported. ``warm_nodes``: the ids of the nodes that
    are ready for a job, by job id.
    """

    def __init__(
        self,
        warm_ups: WarmUpBackend,
        frameworks: Collection[str],
        roots: StorageLayout,
        secrets: JobSecrets,
        with_user: UserAssigner,
        submit: Callable[[Callable[[], Any]], Future[Any]] = start_thread,
    ) -> None:
        self._warm_ups = warm_ups
        self._frameworks = frameworks
        self._roots = roots
        self._secrets = secrets
        self._with_user = with_user
        self._submit = submit
        self._known: dict[WarmUpSite, WarmUpState] = {}
        self._calls: dict[WarmUpSite, Future[bool]] = {}
        self._launchers: dict[str, int] = {}  # by node id: how many were ready at the last look
        self._was_free: Collection[str] = ()
        self._judged: object = None  # what the rule saw last
        self._looked_at = -math.inf
        self.warm_nodes: dict[str, list[str]] = {}

    def run(self, world: ClusterView, reports: Mapping[str, HealthReport], now: float) -> None:
        """Start and end warm-ups. ``reports``: of the monitors, by node name. Waits for no node."""
        if world.nodes is None or (
            not self._calls
            and abs(now - self._looked_at) < max(LOOK_S, len(world.nodes) / NODES_PER_S)
        ):
            return
        self._looked_at = now
        free = find_free_nodes(world)
        jobs = find_jobs(world, self._frameworks, now) if free or self._calls else []
        workloads = {job.id: warm_up_key(job) for job in jobs}
        self._notice_lost_launchers(free, reports, now)
        self._collect(now)
        self._drop_unwanted(world, free, workloads)
        self._give_way_to_checks(world, now)
        # A node that has just become free may be about to get the next job.
        settled = [
            node
            for node in free.values()
            if node.id in self._was_free and node.id not in world.in_check
        ]
        self._was_free = free.keys()
        self._start(world, jobs, settled, now)
        nodes_of: dict[WarmUpKey, list[str]] = {}
        for site, warm_up in self._known.items():
            if warm_up.is_warm:
                nodes_of.setdefault(site.workload, []).append(site.node_id)
        self.warm_nodes = {
            job_id: nodes_of[workload]
            for job_id, workload in workloads.items()
            if workload in nodes_of
        }

    def _notice_lost_launchers(
        self, free: Mapping[str, Node], reports: Mapping[str, HealthReport], now: float
    ) -> None:
        before = self._launchers
        self._launchers = {}
        for site, warm_up in self._known.items():
            if site.node_id in free and (report := reports.get(free[site.node_id].name)):
                usage = dict(report.parts).get(site.node_id, report).usage
                ready = self._launchers[site.node_id] = sum(
                    launcher.ready for launcher in usage.warm_launchers
                )
                if (
                    ready < before.get(site.node_id, 0)
                    and warm_up.is_warm
                    and not warm_up.is_running
                ):
                    self._known[site] = warm_up.lose_launcher(now)

    def _collect(self, now: float) -> None:
        for site in [site for site, call in self._calls.items() if call.done()]:
            warm_up = self._known[site]
            self._known[site] = (
                warm_up.succeed(now) if self._calls.pop(site).result() else warm_up.fail(now)
            )

    def _drop_unwanted(
        self, world: ClusterView, free: Collection[str], workloads: Mapping[str, WarmUpKey]
    ) -> None:
        """Forget nodes that were taken and jobs that have ended.

        A warm-up goes on if its own job arrives, which needs the same work.
        """
        wanted = set(workloads.values())
        for site in [
            site for site in self._known if site.node_id not in free or site.workload not in wanted
        ]:
            own = (
                world.attempts[job_id]
                for job_id, workload in workloads.items()
                if workload == site.workload
            )
            if site not in self._calls:
                del self._known[site]
            elif not any(
                place.node_id == site.node_id for attempt in own for place in attempt.nodes
            ):
                self._submit(partial(self._warm_ups.end_warm_up, site.node_id))

    def _give_way_to_checks(self, world: ClusterView, now: float) -> None:
        """A check that fails on a node without jobs counts as proof of a fault, so no build may
        disturb it.
        """
        for site in self._calls:
            if site.node_id in world.in_check:
                self._known[site] = self._known[site].interrupt(now)
                self._submit(partial(self._warm_ups.end_warm_up, site.node_id))

    def _start(self, world: ClusterView, jobs: list[Job], nodes: list[Node], now: float) -> None:
        requests = list_requests(jobs, world)
        due = [site for site, warm_up in self._known.items() if warm_up.due_at <= now]
        seen = requests, nodes, due, dict(self._known)
        if not requests or seen == self._judged:
            return
        self._judged = seen
        names = {node.id: node.name for node in nodes}
        by_id = {job.id: job for job in jobs}
        for site, job_id in choose_warm_ups(requests, nodes, self._known, now).items():
            attempt = replace(
                world.attempts[job_id], nodes=(NodePlace(0, site.node_id, names[site.node_id]),)
            )
            self._calls[site] = self._submit(partial(self._warm_up, by_id[job_id], attempt))
            self._known[site] = self._known.get(site, WarmUpState()).start(now)
            self._judged = None

    def _warm_up(self, job: Job, attempt: Attempt) -> bool:
        names = job.spec.secrets
        node = attempt.nodes[0].label
        try:
            # Only a build needs the values.
            secrets = (
                self._secrets.of(job.id, names)
                if job.spec.runtime
                else Secrets(dict.fromkeys(names, ""))
            )
            problem = self._warm_ups.warm_up(
                self._with_user(build_group_spec(job, attempt, self._roots)), secrets
            )
        except Exception as error:
            problem = f"{type(error).__name__}: {error}"
        if problem is None:
            _log.info("node %s is warm for this job", node, extra={"job": job.id})
        else:
            _log.info(
                "node %s was not warmed for this job, so it would take over more slowly: %r",
                node,
                problem,
                extra={"job": job.id},
            )
        return problem is None
