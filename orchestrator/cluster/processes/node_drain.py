"""What a node's main process does after SIGTERM: it announces its shutdown, and waits until no job
needs the node.

The coordinators do the rest: see ``workers.policy.recovery.planned_moves``. A job needs a node
while it has a reservation there, and has not confirmed its end. All jobs need the head.

A group's key is ``<job>.<attempt>``. It has a reservation, a Ray placement group, on each of its
nodes.
"""

import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from keepstep.client.errors import SettingsError
from keepstep.common.formatting import format_names
from orchestrator.cluster.existing_cluster import ExistingCluster
from workers.contract.names import JOB
from workers.system.background import start_thread
from workers.system.shutdown_notices import ENDED, TIMEOUT_S, ShutdownNotices

if TYPE_CHECKING:
    from ray._private.node import Node

DRAIN_SECONDS = "KEEPSTEP_DRAIN_SECONDS"
DEFAULT_S = 300.0  # for jobs to move or begin to save, and for a save without progress
POLL_S = 0.5
# For a server to remove the groups that have ended, and for the other nodes to hear of their end.
CLEANUP_S = 3.0
SILENT_S = 45.0  # without an answer of the head; by then, Ray has given up on this node
_RESERVATION = re.compile(rf"(?P<group>{JOB}\.\d+)\.node\.\d+\.(?P<node_id>\w+)")


def read_drain_seconds() -> float | None:
    """Return the seconds that a drain may take in all, if that is limited. Raises SettingsError."""
    text = os.environ.get(DRAIN_SECONDS)
    if not text:
        return None
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds < math.inf:
        raise SettingsError(
            f"{text!r} must be a number of seconds, such as {DEFAULT_S:g}", field=DRAIN_SECONDS
        )
    return seconds


def name_jobs(group_keys: Iterable[str]) -> str:
    """Return the ids of the jobs of these groups (``<job>.<attempt>``), as a list in words."""
    jobs = sorted({key.partition(".")[0] for key in group_keys})
    return format_names(jobs)


class NodeDrain:
    """Announces a node's shutdown, and waits until no job needs the node.

    ``total_s``: a deadline from outside, such as that of a pod. Without one, the node waits for as
    long as a job's save makes progress. ``say`` prints a line.
    """

    def __init__(self, node: Node, total_s: float | None, say: Callable[[str], None]) -> None:
        self._node = node
        self._total_s = total_s
        self._say = say
        self._heard_at = time.monotonic()
        self._deadline = self._heard_at + (DEFAULT_S if total_s is None else total_s)
        self._awaited: set[str] | None = None  # groups; None until the head has answered
        self._is_over = threading.Event()

    def run(self) -> None:
        """Return when the node may stop, or when waiting longer cannot help.

        A thread talks to the head, and sets ``_is_over`` once no job needs the node. This one only
        looks for reasons to give up, and warns if jobs may then lose steps.
        """
        watch = start_thread(self._watch)  # calls to a head that is gone may never return
        problem = None
        try:
            while problem is None and not self._is_over.wait(POLL_S):
                problem = (
                    f"the drain failed: {watch.exception()!r}"
                    if watch.done()
                    else self._find_obstacle()
                )
        finally:
            self._is_over.set()
            self._warn_if_needed(problem or "it was interrupted")

    def _warn_if_needed(self, problem: str) -> None:
        """Warn if the head has never answered, or if we still wait for some groups.

        ``problem`` says why the drain ends now.
        """
        if self._awaited is None:
            self._say(f"warning: this node stops without a drain, because {problem}")
        elif self._awaited:
            jobs = name_jobs(self._awaited)
            self._say(
                f"warning: {jobs} may repeat steps. "
                f"This node stops with no proof that the state is safe, because {problem}"
            )

    def _find_obstacle(self) -> str | None:
        """Return why waiting longer cannot help, or None if the drain may go on."""
        now = time.monotonic()
        if now >= self._deadline and self._total_s is None:
            return f"no save has made progress for {DEFAULT_S:g} s. Check the storage"
        if now >= self._deadline:
            return (
                f"its {self._total_s:g} s are over. "
                f"Raise {DRAIN_SECONDS}, and your supervisor's timeout with it"
            )
        if self._node.dead_processes():
            return "Ray has ended here. Send SIGTERM only to the main process"
        # After a short silence, give up only if the head's port refuses connections.
        silent_s = now - self._heard_at
        if silent_s > SILENT_S or (
            silent_s > TIMEOUT_S and ExistingCluster(self._node.gcs_address).gone()
        ):
            return "the cluster's head does not answer"
        return None

    def _watch(self) -> None:
        """Keep announcing the shutdown, and end the drain once no group needs this node."""
        from ray.exceptions import RayError

        notices = ShutdownNotices(self._node.get_gcs_client())
        reservations = _ReservationCache(self._node)
        last_needed_at = time.monotonic()
        last_answers: dict[str, bytes] = {}
        while not self._is_over.is_set():
            try:
                notices.announce(self._node.node_id, self._deadline - time.monotonic())
                time.sleep(POLL_S)  # the server may just have placed a job here
                groups = reservations.list_groups()
                answers = notices.read_answers(groups)
            except RayError:
                time.sleep(POLL_S)
                continue
            self._heard_at = time.monotonic()
            if self._total_s is None and answers != last_answers:
                self._deadline = self._heard_at + DEFAULT_S
            last_answers = answers
            self._update_awaited({group for group in groups if answers.get(group) != ENDED})
            if self._awaited:
                last_needed_at = self._heard_at
                continue
            # All groups have confirmed their end. Stay for up to CLEANUP_S if the server must still
            # remove some from this node, or if this is the head, through which other nodes learn of
            # their end.
            needs_cleanup = groups or (self._node.head and reservations.has_seen_any)
            if not needs_cleanup or self._heard_at - last_needed_at > CLEANUP_S:
                self._is_over.set()

    def _update_awaited(self, groups: set[str]) -> None:
        if groups and not self._awaited:
            limit = "" if self._total_s is None else f"up to {self._total_s:g} s "
            self._say(
                f"draining: waiting {limit}for {name_jobs(groups)} to save or move. "
                "Ctrl-C stops at once"
            )
        self._awaited = groups


class _ReservationCache:
    """The reservations on a node, or all for the head.

    Ray can only list those of the whole cluster, so we do that seldom.
    """

    def __init__(self, node: Node) -> None:
        from ray._private.state import GlobalState
        from ray._raylet import GcsClientOptions  # type: ignore[attr-defined]

        self.has_seen_any = False
        self._node = node
        # Open our own connection to the head's table of placement groups.
        self._state = GlobalState()
        options = GcsClientOptions.create(
            node.gcs_address, None, allow_cluster_id_nil=True, fetch_cluster_id_if_nil=False
        )
        self._state._initialize_global_state(options)
        self._group_by_reservation: dict[str, str] = {}  # by the id of the placement group

    def list_groups(self) -> set[str]:
        """Return the groups with a reservation here, or all for the head."""
        from ray import PlacementGroupID

        # The full table is expensive. A draining worker gets no new jobs, so once it has found its
        # reservations, it only asks whether they still exist.
        if self._node.head or not self.has_seen_any:
            rows = self._state.placement_group_table()
        else:  # ask only about those that were here before
            rows = {
                hex_id: self._state.placement_group_table(PlacementGroupID.from_hex(hex_id))
                for hex_id in self._group_by_reservation
            }
        group_by_reservation = {}
        for hex_id, row in rows.items():
            if not row or row["state"] == "REMOVED":
                continue
            # The name is ``<job>.<attempt>.node.<index>.<node id>``.
            name = _RESERVATION.fullmatch(row["name"])
            if name and (self._node.head or name["node_id"] == self._node.node_id):
                group_by_reservation[hex_id] = name["group"]
        self._group_by_reservation = group_by_reservation
        if group_by_reservation:
            self.has_seen_any = True
        return set(group_by_reservation.values())
