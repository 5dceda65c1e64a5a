"""Runs each warm-up in a Ray actor without resources.

The actors belong to the driver, so Ray ends them with it. Import this module only after
``session.connect``, because Ray reads its settings when it is imported.

A warm-up builds a running job's runtime and imports its libraries once on a free node, so that the
node can take over sooner after a failure.
"""

from __future__ import annotations

import math
import threading
import time
from base64 import b32encode
from concurrent.futures import Future
from dataclasses import replace
from secrets import token_bytes

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from orchestrator.adapters.ray.tls import check_certificates_for_unix_user
from workers.agent.warm_up import NodeWarmUp
from workers.contract.group_spec import GroupSpec
from workers.contract.secrets import Secrets
from workers.system.node_tasks import make_remote

UNFINISHED = "the warm-up was no longer wanted, or took too long"
LONGEST_S = 3600.0
CLEANING_S = 60.0  # after a warm-up, a search for orphans may still report its folders


class RayWarmUps:
    """Runs each warm-up in a Ray actor. Implements orchestrator.ports.WarmUpBackend.

    ``owner``: the installation.
    """

    def __init__(self, owner: str) -> None:
        self._owner = owner
        self._end_events: dict[str, threading.Event] = {}  # by node id
        self._ended_at: dict[str, float] = {}  # by the name of the group; monotonic

    def warm_up(self, spec: GroupSpec, secrets: Secrets) -> str | None:
        """Get the only node of ``spec`` ready for its job. Return why that failed, or None."""
        # A job that must run as its own Unix user needs KeepStep's TLS certificates. This raises
        # Unavailable if Ray uses an operator's instead.
        if spec.unix_user and not spec.unix_user.optional:
            check_certificates_for_unix_user()
        # The warm-up gets an id of its own. Under the job's id, its leftovers would hold up the
        # job's next attempt.
        own_id = f"job-warm{b32encode(token_bytes(5)).decode().lower()}"
        spec = replace(spec, job_id=own_id)
        node_id = spec.nodes[0].node_id
        end_event = threading.Event()
        self._end_events[node_id] = end_event
        # Infinity means that the warm-up has not ended yet. A warm-up looks like an orphaned job,
        # so the cleanup of orphans spares everything that is listed in ``_ended_at``.
        self._ended_at[spec.key] = math.inf
        try:
            return self._run_actor(spec, secrets, end_event)
        finally:
            self._ended_at[spec.key] = time.monotonic()
            self._end_events.pop(node_id, None)

    def _run_actor(
        self, spec: GroupSpec, secrets: Secrets, end_event: threading.Event
    ) -> str | None:
        """Run a warm-up until it ends or ``end_event`` is set. Return why it failed, or None."""
        on_node = NodeAffinitySchedulingStrategy(spec.nodes[0].node_id, soft=False)
        actor = make_remote(NodeWarmUp).options(num_cpus=0, scheduling_strategy=on_node).remote()
        try:
            call: Future[str | None] = actor.run.remote(spec, secrets, self._owner).future()
            call.add_done_callback(lambda _: end_event.set())
            # Wait as long as the job itself would let a node get ready, but at most LONGEST_S.
            end_event.wait(min(spec.ready_s, LONGEST_S))
            return call.result() if call.done() else UNFINISHED
        except ray.exceptions.RayError as error:
            return f"the warm-up or its node has died ({type(error).__name__})"
        finally:
            ray.kill(actor)

    def end_warm_up(self, node_id: str) -> None:
        end_event = self._end_events.get(node_id)
        if end_event is not None:
            end_event.set()

    def list_groups(self) -> set[str]:
        """Return the names of running and recent warm-ups.

        They look like orphans, but clean up themselves.
        """
        for key, ended_at in self._ended_at.copy().items():
            if time.monotonic() - ended_at > CLEANING_S:
                self._ended_at.pop(key, None)
        return set(self._ended_at)
