"""What a node's main process does after SIGTERM: it announces its shutdown, and waits until no job
needs the node.

The coordinators do the rest: see ``workers.policy.recovery.node_shutdowns``. A job needs a node
while it has a reservation there, and has not confirmed its end. All jobs need the head.

A "group" is the Ray actors of one attempt of a job, and its key is ``<job>.<attempt>``. It has a
reservation, a Ray placement group, on each of its nodes. To "park" snapshots is to copy them from
shared memory to disk, so that they survive a reboot.
"""

from __future__ import annotations

import math
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import psutil

from keepstep.client.errors import SettingsError
from keepstep.common.formatting.units import format_names
from orchestrator.adapters.ray.cluster.cluster_processes import is_running
from orchestrator.adapters.ray.existing_cluster import ExistingCluster
from workers.agent.state.parking import SnapshotParking
from workers.contract.names import JOB
from workers.system.background import start_thread
from workers.system.processes import AGENT_MARK, list_group_processes, read_variable
from workers.system.ray_settings import RAYLET_PID
from workers.system.shutdown_notices import TIMEOUT_S, ShutdownNotices

if TYPE_CHECKING:
    from ray._private.node import Node

DRAIN_SECONDS = "KEEPSTEP_DRAIN_SECONDS"
DEFAULT_S = 300.0
POLL_S = 0.5
# For a server to remove the groups that have ended, and for the other nodes to hear of their end.
CLEANUP_S = 3.0
SILENT_S = 45.0  # without an answer of the head; by then, Ray has given up on this node
RANKS_END_S = 3.0  # after their raylet
ASK_S = 5.0  # between questions whether a copy may go on; an answer may take seconds
_RESERVATION = re.compile(rf"(?P<group>{JOB}\.\d+)\.node\.\d+\.(?P<node_id>\w+)")


def read_drain_seconds() -> float:
    """Return the seconds that a drain may take. Raises SettingsError."""
    text = os.environ.get(DRAIN_SECONDS) or str(DEFAULT_S)
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds < math.inf:
        raise SettingsError(
            f"{DRAIN_SECONDS}: {text!r} must be a number of seconds, such as {DEFAULT_S:g}"
        )
    return seconds


def name_jobs(group_keys: Iterable[str]) -> str:
    """Return the ids of the jobs of these groups (``<job>.<attempt>``), as a list in words."""
    jobs = sorted({key.partition(".")[0] for key in group_keys})
    return format_names(jobs)


def park_snapshots(
    parking: SnapshotParking,
    saved_groups: set[str],
    may_go_on: Callable[[], bool],
    say: Callable[[str], None],
) -> None:
    """Copy the snapshots of a node that has stopped from shared memory to its disk.

    ``saved_groups`` need no copy. A copy stops once ``may_go_on`` returns False. ``say`` prints a
    line.
    """
    checked_at = time.monotonic()

    # ``park`` calls this while it copies. ``may_go_on`` can take seconds, so ask it seldom.
    def check_time() -> None:
        nonlocal checked_at
        if time.monotonic() - checked_at < ASK_S:
            return
        if not may_go_on():
            raise TimeoutError("no time was left")
        checked_at = time.monotonic()

    ranks_deadline = checked_at + RANKS_END_S
    for folder in parking.find_unsaved(saved_groups):
        # The group's ranks end shortly after their raylet, and may write until then.
        while (
            pids := list_group_processes(folder.path.name)
        ) and time.monotonic() < ranks_deadline:
            time.sleep(POLL_S)
        job = name_jobs([folder.key])
        if any(map(_is_on_living_node, pids)):
            say(
                f"the snapshots of {job} are not copied, because another worker of this machine "
                "uses them"
            )
            continue
        say(f"copying the snapshots of {job} to this node's disk, because storage may lack them")
        try:
            parking.park(folder, check_time)
        except OSError as error:
            say(
                f"warning: the snapshots of {job} were not copied: {error}. "
                "If this machine reboots now, the job may repeat steps"
            )


def _is_on_living_node(pid: int) -> bool:
    """Return whether a job's process belongs to a Ray node that still runs.

    AGENT_MARK in its environment holds the pid of its agent. That mark may be outdated or forged,
    so we also require that the agent has a living raylet of our own Unix user.
    """
    with suppress(psutil.Error, ValueError, OverflowError):
        agent = psutil.Process(int(read_variable(pid, AGENT_MARK) or ""))
        # Prefer the pid in Ray's variable. Agents are forks of a template process, so the raylet is
        # no longer their ancestor once that template has died.
        raylet_pid = read_variable(agent.pid, RAYLET_PID)
        candidates = [psutil.Process(int(raylet_pid))] if raylet_pid else agent.parents()
        return any(
            process.name() == "raylet"
            and process.uids().real == os.getuid()
            and is_running(process)
            for process in candidates
        )
    return False


@contextmanager
def unpark_snapshots(parking: SnapshotParking, say: Callable[[str], None]) -> Iterator[None]:
    """Copy parked snapshots back to shared memory, for a block that starts the node.

    The copies on disk are removed only if the block succeeds. After a failed start, nothing would
    park the snapshots again.
    """
    returned = []
    for folder in parking.list_parked():
        try:
            parking.put_back(folder)
            returned.append(folder)
        except OSError as error:
            say(
                f"warning: {name_jobs([folder.key])} may repeat steps, "
                f"because {folder.path} cannot be moved to shared memory: {error}"
            )
    yield
    for folder in returned:
        shutil.rmtree(folder.path, ignore_errors=True)


class NodeDrain:
    """Announces a node's shutdown, and waits until no job needs the node.

    ``say`` prints a line. ``saved_groups``: the groups whose state is known to be safe.
    """

    def __init__(self, node: Node, limit_s: float, say: Callable[[str], None]) -> None:
        self.saved_groups: set[str] = set()
        self._node = node
        self._limit_s = limit_s
        self._say = say
        self._heard_at = time.monotonic()
        self.deadline = self._heard_at + limit_s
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
        if now >= self.deadline:
            return (
                f"its {self._limit_s:g} s are over. "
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
        while not self._is_over.is_set():
            try:
                notices.announce(self._node.node_id, self.deadline - time.monotonic())
                time.sleep(POLL_S)  # the server may just have placed a job here
                groups = reservations.list_groups()
                # A group that has ended says in Ray's key-value store whether its state is safe.
                # Ask about the last awaited ones too, because their reservations may be gone by
                # now.
                is_saved_by_ended_group = notices.read_ends(groups | (self._awaited or set()))
            except RayError:
                time.sleep(POLL_S)
                continue
            self._heard_at = time.monotonic()
            self.saved_groups |= {
                key for key, is_saved in is_saved_by_ended_group.items() if is_saved
            }
            self._update_awaited(groups - is_saved_by_ended_group.keys())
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
            self._say(
                f"draining: waiting up to {self._limit_s:g} s for {name_jobs(groups)} to save or "
                "move. Ctrl-C stops at once"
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
