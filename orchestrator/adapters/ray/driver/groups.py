"""Groups of Ray actors: one coordinator per attempt and one placement group per node, named after
job and attempt.

- Every call can be repeated.
- Groups are found only by name, in the Ray namespace of one installation. Several installations can
  share a cluster.
- A group counts as absent only if Ray confirms that neither its coordinator nor any of its
  placement groups exists.

Import this module only after ``session.connect``, because Ray reads its settings when it is
imported.
"""

from __future__ import annotations

import contextlib
import logging
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any

import ray
from ray._private.state import actors

from keepstep.frameworks.registry import base_framework
from orchestrator.adapters.ray.driver.cleanup import ClusterCleanup
from orchestrator.adapters.ray.driver.orphans import OrphanFinder
from orchestrator.adapters.ray.session import call_with_timeout
from orchestrator.adapters.ray.tls import check_certificates_for_unix_user
from orchestrator.core.model.entities import GroupPresence, GroupView
from orchestrator.errors import LeaseLost, Unavailable
from workers.agent.address import NodeGone
from workers.contract.execs import ExecOrder
from workers.contract.group_spec import GroupSpec
from workers.contract.health import WarmPolicy
from workers.contract.messages import Grant, NodePlace, StaleServer
from workers.contract.names import JOB, agent_name, coordinator_name, group_key
from workers.contract.profiles import Profile
from workers.contract.secrets import Secrets
from workers.coordinator.actor import Coordinator
from workers.coordinator.agent_actors import (
    list_reserved_nodes,
    make_agent,
    release_node,
    reserve_node,
)
from workers.coordinator.arguments import PickledArgument, split_arguments
from workers.system.node_tasks import cleanup_site, list_cleanup_sites, make_remote, start_on_node
from workers.system.processes import clean_up_groups

_log = logging.getLogger(__name__)

LISTED_PER_S = 200  # reservations, on average, in the search for orphans
REPORT_S = 2.0
DRILL_S = 20.0  # one kind of drill reads and writes storage
EXEC_S = 5.0
# We pass arguments by name. If Ray cannot load the class of an older agent, it accepts no others.
EXEC_PARAMETERS = {
    "write_exec": ("token", "given"),
    "read_exec": ("token", "number"),
    "end_exec": ("token",),
}
NODE_S = 0.02  # to reserve one more node
HEAD_START = 16  # agents that the server creates itself
CLOSE_S = 15.0
SWEEP_S = 15.0  # then the call fails; the node continues, and the next call checks again
KERNEL_S = 30.0  # how long to wait for killed processes that hang in the kernel
# The coordinator must live as long as Ray; Ray ignores a soft node affinity here.
ON_HEAD = {"node:__internal_head__": 0.0001}
_HERE = ThreadPoolExecutor(1, "sweep")
_GROUP = re.compile(rf"({JOB})\.(\d+)\.")


class RayGroups:
    """Creates, observes and removes the Ray actors of attempts.

    Implements orchestrator.ports.GroupBackend; needs ``session.connect``.

    Calls ``wake`` when an observed group has news. Calls to coordinators name their arguments. Ray
    cannot load the class of an older one, and then refuses positional ones.
    """

    def __init__(
        self, wake: Callable[[], None], namespace: str, here: bool, warm: WarmPolicy
    ) -> None:
        """``here``: the whole cluster runs on this machine, so orphans can be cleaned up without
        Ray tasks.
        """
        self._wake = wake
        self._warm = warm
        # Their names, and until when these serve.
        self._reservations: tuple[list[str], float] = [], 0.0
        self._orphans = OrphanFinder(namespace, here)
        begin, result = (_begin_here, _done_here) if here else (_begin_cleanup, _poll_cleanup)
        # By whether snapshots stay.
        self._sweeps = {
            keep: ClusterCleanup(partial(begin, keep), result) for keep in (False, True)
        }
        # Group being removed: its nodes, because its placement groups are removed first.
        self._placed: dict[str, set[str]] = {}
        # Group: the nodes of its copy holders, which have no placement group.
        self._holding: dict[str, set[str]] = {}
        # Group of which only killed processes are left: monotonic time since then.
        self._killed: dict[str, float] = {}
        # Group: its coordinator, if it responded last time.
        self._answered: dict[tuple[str, int], Any] = {}
        # Group: pending call for its next news, number of the last news.
        self._awaited: dict[tuple[str, int], tuple[Any, int]] = {}

    def observe(
        self, keys: Sequence[tuple[str, int]], fence: int | None
    ) -> dict[tuple[str, int], GroupView]:
        return call_with_timeout(lambda: self._observe(keys, fence), REPORT_S + 3.0)

    def _observe(
        self, keys: Sequence[tuple[str, int]], fence: int | None
    ) -> dict[tuple[str, int], GroupView]:
        # Coordinators that responded last time are called directly, which works even while Ray's
        # control service hangs. All others are looked up with two queries in total, because a busy
        # Ray is too slow for queries per group.
        answered = self._answered
        self._answered = {}
        exists = self._existing_in_ray() if any(key not in answered for key in keys) else set()
        views: dict[tuple[str, int], GroupView] = {}
        asked: dict[Any, tuple[str, int]] = {}
        coordinators: dict[tuple[str, int], Any] = {}
        for key in keys:
            coordinator = answered.get(key) or (
                _coordinator(group_key(*key)) if key in exists else None
            )
            if coordinator is not None:
                asked[coordinator.report.remote(fence=fence)] = key
                coordinators[key] = coordinator
            else:
                placed = key in exists and list_reserved_nodes(group_key(*key))
                views[key] = GroupView(GroupPresence.SILENT if placed else GroupPresence.ABSENT)
        done, _ = (
            ray.wait(list(asked), num_returns=len(asked), timeout=REPORT_S) if asked else ([], [])
        )
        for ref, key in asked.items():
            views[key] = GroupView(GroupPresence.SILENT)
            if ref in done:
                with contextlib.suppress(ray.exceptions.RayError), _translate_stale_server():
                    views[key] = GroupView(GroupPresence.PRESENT, ray.get(ref))
        self._answered = {
            key: coordinator
            for key, coordinator in coordinators.items()
            if views[key].presence is GroupPresence.PRESENT
        }
        self._await_news(self._answered)
        return views

    def _await_news(self, coordinators: dict[tuple[str, int], Any]) -> None:
        awaited: dict[tuple[str, int], tuple[Any, int]] = {}
        for key, coordinator in coordinators.items():
            ref, seen = self._awaited.get(key, (None, -1))
            if ref is not None and not ray.wait([ref], timeout=0)[0]:
                awaited[key] = (ref, seen)
                continue
            try:
                seen = seen if ref is None else ray.get(ref)
            except ray.exceptions.RayError:
                continue  # a restarted coordinator counts from zero; the next ``observe`` calls it
            ref = coordinator.news.remote(seen=seen)
            ref.future().add_done_callback(lambda _: self._wake())
            awaited[key] = (ref, seen)
        self._awaited = awaited

    def existing(self, spared: Collection[str] = ()) -> set[tuple[str, int]]:
        """Return (job id, attempt) of every group that still has anything in Ray or on a node.

        ``spared``: see ``OrphanFinder.groups``.
        """
        return call_with_timeout(
            lambda: (
                self._existing_in_ray(may_lag=True)
                | _keys(f"{key}." for key in self._orphans.groups(spared))
            )
        )

    def _existing_in_ray(self, may_lag: bool = False) -> set[tuple[str, int]]:
        """``may_lag``: new reservations may be missing.

        Ray lists all that it ever had, which gets too slow for each pass.
        """
        found = _keys(ray.util.list_named_actors())
        names, valid_until = self._reservations
        if not may_lag or time.monotonic() >= valid_until:
            table = ray.util.placement_group_table().values()
            names = [group["name"] for group in table if group["state"] != "REMOVED"]
            self._reservations = names, time.monotonic() + len(table) // LISTED_PER_S
        return found | _keys(name for name in names if _keys([name]) - found and _is_ours(name))

    def create(self, spec: GroupSpec, secrets: Secrets, fence: int) -> None:
        if spec.unix_user and not spec.unix_user.optional:
            check_certificates_for_unix_user()
        warm = base_framework(spec.framework) in self._warm.frameworks
        call_with_timeout(
            lambda: self._create(replace(spec, warm=warm), secrets, fence),
            10.0 + NODE_S * len(spec.nodes),
        )

    def _create(self, spec: GroupSpec, secrets: Secrets, fence: int) -> None:
        if _coordinator(spec.key) is not None:  # it may have released some of these nodes by now
            return
        _call_for_each_node(partial(reserve_node, spec), spec.nodes)
        make_remote(Coordinator).options(
            name=coordinator_name(spec.key),
            lifetime="detached",
            get_if_exists=True,
            num_cpus=0,
            resources=ON_HEAD,
            max_restarts=-1,
            max_task_retries=0,
            max_concurrency=1000,
        ).remote(*split_arguments(spec, secrets, fence))
        pickled = PickledArgument(spec)
        # Saves time: the coordinator makes missing agents, but its own process must start first.
        for node in spec.nodes[:HEAD_START]:
            with contextlib.suppress(NodeGone):
                make_agent(pickled, node, secrets)

    def revise(self, spec: GroupSpec, secrets: Secrets, fence: int) -> None:
        def ask() -> None:
            coordinator = _coordinator(spec.key)
            if coordinator is not None:
                with contextlib.suppress(ray.exceptions.RayError), _translate_stale_server():
                    call = coordinator.revise.remote(
                        revision=spec.revision, restart=spec.restart, secrets=secrets, fence=fence
                    )
                    ray.get(call, timeout=REPORT_S)

        call_with_timeout(ask, REPORT_S + 2.0)

    def grant(self, spec: GroupSpec, grant: Grant, fence: int) -> None:
        if grant.copy_holder is not None:  # its agent may be dead by the time of the removal
            self._holding[spec.key] = {grant.copy_holder.node_id}

        def ask() -> None:
            coordinator = _coordinator(spec.key)
            if coordinator is not None:
                for place in grant.nodes:
                    reserve_node(spec, place)
                with contextlib.suppress(ray.exceptions.RayError), _translate_stale_server():
                    ray.get(coordinator.grant.remote(grant=grant, fence=fence), timeout=REPORT_S)

        call_with_timeout(ask, 10.0)

    def end(
        self,
        job_id: str,
        attempt: int,
        grace_s: float,
        save: bool,
        fence: int,
        will_resume: bool = False,
    ) -> None:
        def ask() -> None:
            coordinator = _coordinator(group_key(job_id, attempt))
            if coordinator is not None:
                with contextlib.suppress(ray.exceptions.RayError), _translate_stale_server():
                    try:
                        ray.get(
                            coordinator.end.remote(
                                grace_s=grace_s, save=save, fence=fence, will_resume=will_resume
                            ),
                            timeout=REPORT_S,
                        )
                    except TypeError:  # a coordinator of 0.2
                        ray.get(
                            coordinator.end.remote(grace_s=grace_s, save=save, fence=fence),
                            timeout=REPORT_S,
                        )

        call_with_timeout(ask, REPORT_S + 2.0)

    def drill(self, job_id: str, attempt: int, fault: str, rank: int) -> str:
        return str(self._request(job_id, attempt, "drill", fault=fault, rank=rank))

    def profile(self, job_id: str, attempt: int, profile: Profile) -> None:
        self._request(job_id, attempt, "profile", profile=profile)

    def stacks(self, job_id: str, attempt: int) -> dict[int, str]:
        return dict(self._request(job_id, attempt, "stacks"))

    def open_exec(self, job_id: str, attempt: int, order: ExecOrder) -> tuple[int, str]:
        method = "open_exec" if order.by_admin else "open_member_exec"
        node, command = self._request(job_id, attempt, method, order=order)
        return node, command

    def call_exec(self, job_id: str, attempt: int, node: int, method: str, *args: object) -> Any:
        arguments = dict(zip(EXEC_PARAMETERS[method], args, strict=True))

        def ask() -> Any:
            try:
                agent = _actor(agent_name(group_key(job_id, attempt), node))
                if agent is not None:
                    return ray.get(getattr(agent, method).remote(**arguments), timeout=EXEC_S)
            except ray.exceptions.RayTaskError as error:
                raise ValueError(str(error.cause)) from None
            except ray.exceptions.ActorDiedError:
                pass
            except ray.exceptions.RayError as error:
                raise Unavailable(f"the command's node did not respond: {error}") from error
            raise ValueError(
                "the command was ended, because the job has stopped or left its node; "
                "`keepstep get` shows the job's state"
            )

        return call_with_timeout(ask, EXEC_S + 2.0)

    def _request(self, job_id: str, attempt: int, method: str, **arguments: object) -> Any:
        """Pass a user's request to the coordinator. Raises ValueError with its refusal."""

        def ask() -> Any:
            coordinator = _coordinator(group_key(job_id, attempt))
            if coordinator is None:
                raise ValueError(
                    "the job has no running processes at the moment; try again when it trains"
                )
            if not hasattr(coordinator, method):
                raise ValueError("the job still runs an older KeepStep, which cannot do this")
            try:
                return ray.get(getattr(coordinator, method).remote(**arguments), timeout=DRILL_S)
            except ray.exceptions.RayTaskError as error:
                raise ValueError(str(error.cause)) from None
            except ray.exceptions.RayError as error:
                raise Unavailable(f"the job's coordinator did not respond: {error}") from error

        return call_with_timeout(ask, DRILL_S + 2.0)

    def remove(self, job_id: str, attempt: int, fence: int, keep_snapshots: bool = False) -> bool:
        return call_with_timeout(
            lambda: self._remove(group_key(job_id, attempt), fence, keep_snapshots), CLOSE_S + 25.0
        )

    def _remove(self, key: str, fence: int, keep_snapshots: bool) -> bool:
        coordinator = _coordinator(key)
        places = list_reserved_nodes(key)
        self._placed.setdefault(key, set()).update(place.node_id for place in places)
        # First, because ``close`` ends them.
        self._holding.setdefault(key, set()).update(_find_copy_holders(key, places))
        clean = False
        if coordinator is not None and _has_started(coordinator):
            with contextlib.suppress(ray.exceptions.RayError), _translate_stale_server():
                try:
                    clean = ray.get(
                        coordinator.close.remote(fence=fence, keep_snapshots=keep_snapshots),
                        timeout=CLOSE_S,
                    )
                except TypeError:  # a coordinator of 0.2
                    clean = ray.get(coordinator.close.remote(fence=fence), timeout=CLOSE_S)
        if coordinator is not None:
            ray.kill(coordinator)
        for actor in _agents(key):
            ray.kill(actor)
        _call_for_each_node(partial(release_node, key), places)
        if not clean:
            self._sweep(key, self._placed.get(key, set()), keep_snapshots)
        deadline = time.monotonic() + 5.0
        while time.monotonic() < deadline:
            if _coordinator(key) is None and not _agents(key) and not list_reserved_nodes(key):
                self._orphans.removed(key)
                self._killed.pop(key, None)
                self._placed.pop(key, None)
                self._holding.pop(key, None)
                return True
            time.sleep(0.05)
        return False

    def _sweep(self, key: str, nodes: set[str], keep_snapshots: bool) -> None:
        """End a group's processes and free its shared memory without agents.

        Covers all living nodes if the group's nodes are unknown. A process that survives SIGKILL
        hangs in the kernel, in a driver or file system. It executes no more code, so the job can
        continue. A later search for orphans removes what it leaves behind.
        """
        living = {node["NodeID"]: cleanup_site(node) for node in ray.nodes() if node["Alive"]}
        swept = (nodes & living.keys() or set(living)) | (
            self._holding.get(key, set()) & living.keys()
        )
        left, late = self._sweeps[keep_snapshots].sweep(
            key, {living[node] for node in swept}, SWEEP_S
        )
        killed = [
            f"processes {pids} on node {site} hang in the kernel after SIGKILL"
            for site, pids in left.items()
        ]
        unknown = [
            f"node {site} did not end the group's processes within {SWEEP_S:g} s" for site in late
        ]
        waited_s = (
            time.monotonic() - self._killed.setdefault(key, time.monotonic()) if killed else 0.0
        )
        if unknown or (killed and waited_s < KERNEL_S):
            raise Unavailable("; ".join(killed + unknown))
        if killed:
            _log.warning("group %s counts as ended, although %s", key, "; ".join(killed))


def _call_for_each_node(call: Callable[[NodePlace], None], places: Sequence[NodePlace]) -> None:
    """Make a call to Ray for each node, several at a time. Raises the first error."""
    with ThreadPoolExecutor(8, "nodes") as pool:
        list(pool.map(call, places))


def _coordinator(key: str) -> Any | None:
    return _actor(coordinator_name(key))


def _agents(key: str, except_on: Sequence[NodePlace] = ()) -> list[Any]:
    """Return the living agents of the group."""
    skipped = {agent_name(key, place.index) for place in except_on}
    found = [
        _actor(name)
        for name in ray.util.list_named_actors()
        if name.startswith(f"{key}.agent.") and name not in skipped
    ]
    return [actor for actor in found if actor is not None]


def _find_copy_holders(key: str, reservations: Sequence[NodePlace]) -> set[str]:
    """Return the ids of the nodes where a group has an agent without a reservation."""
    return {
        actors(agent._actor_id.hex()).get("Address", {}).get("NodeID", "")
        for agent in _agents(key, except_on=reservations)
    }


def _is_ours(placement_group: str) -> bool:
    """Return whether a placement group belongs to this installation.

    Ray lists those of all namespaces.
    """
    with contextlib.suppress(ValueError):
        return ray.util.get_placement_group(placement_group) is not None
    return False


def _begin_here(keep_snapshots: bool, site: str, keys: list[str]) -> Future[dict[str, list[int]]]:
    return _HERE.submit(clean_up_groups, keys, keep_snapshots)


def _done_here(task: Future[dict[str, list[int]]]) -> dict[str, list[int]] | None:
    return task.result() if task.done() else None


def _begin_cleanup(keep_snapshots: bool, site: str, keys: list[str]) -> Any:
    node = list_cleanup_sites().get(site)
    if node is None:
        raise Unavailable(f"node {site} has just left the cluster")
    # Nodes of 0.2 take only the keys.
    return start_on_node(node, clean_up_groups, keys, *([True] if keep_snapshots else []))


def _poll_cleanup(task: Any) -> dict[str, list[int]] | None:
    try:
        return ray.get(task) if ray.wait([task], timeout=0)[0] else None
    except (
        ray.exceptions.TaskUnschedulableError,
        ray.exceptions.NodeDiedError,
        ray.exceptions.WorkerCrashedError,
    ):
        raise Unavailable("a node stopped while KeepStep cleaned up there") from None


@contextlib.contextmanager
def _translate_stale_server() -> Iterator[None]:
    """Raise LeaseLost if a coordinator refuses this server because another one leads."""
    try:
        yield
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, StaleServer):
            raise LeaseLost(str(error.cause)) from None
        raise


def _keys(names: Iterable[str]) -> set[tuple[str, int]]:
    return {(match[1], int(match[2])) for name in names if (match := _GROUP.match(name))}


def _has_started(actor: Any) -> bool:
    """Return whether the actor's process accepts calls.

    Waiting for one that still starts would delay its removal.
    """
    return bool(actors(actor._actor_id.hex()).get("State") == "ALIVE")


def _actor(name: str) -> Any | None:
    with contextlib.suppress(ValueError):
        return ray.get_actor(name)
    return None
