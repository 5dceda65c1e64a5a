"""The part of a reconciler pass that gets free nodes ready to take over running jobs.

It runs after the jobs' actions have started. Nothing is saved. A new server repeats the warm-ups,
which takes seconds on a node that is still warm.

A warm-up builds a job's runtime on a node, and imports its libraries once. Jobs that need the same
warm-up form one "workload". A "site" is a node with a workload. A "look" is a pass in which this
part really runs.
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
from workers.contract.messages import NodePlace
from workers.contract.secrets import Secrets
from workers.system.background import start_thread

_log = logging.getLogger(__name__)
LOOK_INTERVAL_S = 2.0  # between looks, unless a warm-up may have to give way
NODES_PER_S = 100  # a large cluster gets fewer looks


class WarmUpPass:
    """Gets free nodes ready to take over running jobs.

    ``warm_nodes``: the ids of the nodes that are ready for a job, by job id.
    """

    def __init__(
        self,
        warm_ups: WarmUpBackend,
        layout: StorageLayout,
        secrets: JobSecrets,
        with_user: UserAssigner,
        submit: Callable[[Callable[[], Any]], Future[Any]] = start_thread,
    ) -> None:
        self._warm_ups = warm_ups
        self._layout = layout
        self._secrets = secrets
        self._with_user = with_user
        self._submit = submit
        self._states: dict[WarmUpSite, WarmUpState] = {}
        self._calls: dict[WarmUpSite, Future[bool]] = {}
        self._previously_free_ids: Collection[str] = ()
        self._last_rule_input: object = None  # of ``choose_warm_ups``, if it chose nothing
        self._looked_at = -math.inf
        self.warm_nodes: dict[str, list[str]] = {}

    def run(self, cluster: ClusterView, now: float) -> None:
        """Start and end warm-ups, and update ``warm_nodes``, without waiting for any node."""
        if cluster.nodes is None:
            return
        interval_s = max(LOOK_INTERVAL_S, len(cluster.nodes) / NODES_PER_S)
        # While a warm-up runs, look in every pass, because it may have to give way to a job.
        if not self._calls and abs(now - self._looked_at) < interval_s:
            return
        self._looked_at = now
        free_nodes = find_free_nodes(cluster)
        jobs = find_jobs(cluster, now) if free_nodes or self._calls else []
        workloads = {job.id: warm_up_key(job) for job in jobs}
        self._collect_results(now)
        self._drop_unwanted(cluster, free_nodes, workloads)
        self._give_way_to_checks(cluster, now)
        # A node that has just become free may be about to get the next job.
        lastingly_free = [
            node
            for node in free_nodes.values()
            if node.id in self._previously_free_ids and node.id not in cluster.nodes_in_check
        ]
        self._previously_free_ids = free_nodes.keys()
        self._start_warm_ups(cluster, jobs, lastingly_free, now)
        nodes_by_workload: dict[WarmUpKey, list[str]] = {}
        for site, warm_up in self._states.items():
            if warm_up.is_warm:
                nodes_by_workload.setdefault(site.workload, []).append(site.node_id)
        self.warm_nodes = {
            job_id: nodes_by_workload[workload]
            for job_id, workload in workloads.items()
            if workload in nodes_by_workload
        }

    def _collect_results(self, now: float) -> None:
        finished = [site for site, call in self._calls.items() if call.done()]
        for site in finished:
            warm_up = self._states[site]
            has_succeeded = self._calls.pop(site).result()
            self._states[site] = warm_up.succeed(now) if has_succeeded else warm_up.fail(now)

    def _drop_unwanted(
        self, cluster: ClusterView, free_ids: Collection[str], workloads: Mapping[str, WarmUpKey]
    ) -> None:
        """Forget or end the warm-ups on nodes that were taken, and those for jobs that have ended.

        A warm-up goes on if its own job has taken the node, because that job needs the same work.
        ``workloads``: by the id of each running job.
        """
        wanted = set(workloads.values())
        for site in list(self._states):
            if site.node_id in free_ids and site.workload in wanted:
                continue
            # A warm-up that does not run now has nothing to end.
            if site not in self._calls:
                del self._states[site]
                continue
            # This warm-up still runs. Its state stays, because ``_collect_results`` needs it.
            is_taken_by_own_job = any(
                place.node_id == site.node_id
                for job_id, workload in workloads.items()
                if workload == site.workload
                for place in cluster.attempts[job_id].nodes
            )
            if not is_taken_by_own_job:
                self._submit(partial(self._warm_ups.end_warm_up, site.node_id))

    def _give_way_to_checks(self, cluster: ClusterView, now: float) -> None:
        """Interrupt the warm-ups on nodes that are being checked.

        A check that fails on a node without jobs counts as proof of a fault, so no build may
        disturb it.
        """
        for site in self._calls:
            if site.node_id in cluster.nodes_in_check:
                self._states[site] = self._states[site].interrupt(now)
                self._submit(partial(self._warm_ups.end_warm_up, site.node_id))

    def _start_warm_ups(
        self, cluster: ClusterView, jobs: list[Job], nodes: list[Node], now: float
    ) -> None:
        """Choose which of the free ``nodes`` to warm for ``jobs``, and start that in threads."""
        requests = list_requests(jobs, cluster)
        # The rule also depends on the time. Listing the due sites makes that part of its input.
        due = [site for site, warm_up in self._states.items() if warm_up.due_at <= now]
        rule_input = requests, nodes, due, dict(self._states)
        # The rule chose nothing for the same input last time, so it need not run again.
        if not requests or rule_input == self._last_rule_input:
            return
        self._last_rule_input = rule_input
        node_names = {node.id: node.name for node in nodes}
        jobs_by_id = {job.id: job for job in jobs}
        for site, job_id in choose_warm_ups(requests, nodes, self._states, now).items():
            # Describe the warm-up as the job's attempt with this one node.
            attempt = replace(
                cluster.attempts[job_id],
                nodes=(NodePlace(0, site.node_id, node_names[site.node_id]),),
            )
            self._calls[site] = self._submit(partial(self._warm_up, jobs_by_id[job_id], attempt))
            self._states[site] = self._states.get(site, WarmUpState()).start(now)
            # It chose something, so it must run again next time.
            self._last_rule_input = None

    def _warm_up(self, job: Job, attempt: Attempt) -> bool:
        """Warm the only node of ``attempt`` for a job, log the result, and return if it worked."""
        secret_names = job.spec.secrets
        node = attempt.nodes[0].label
        try:
            # Only the build of a runtime needs the values of the secrets.
            secrets = (
                self._secrets.decrypt_for_job(job.id, secret_names)
                if job.spec.runtime
                else Secrets(dict.fromkeys(secret_names, ""))
            )
            problem = self._warm_ups.warm_up(
                self._with_user(build_group_spec(job, attempt, self._layout)), secrets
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
