"""Groups of Ray actors: one coordinator per attempt and one placement group per node, named after
job and attempt.

- Every call can be repeated.
- Groups are found only by name, in the Ray namespace of one installation. Several installations can
  share a cluster.
- A group counts as absent only if Ray confirms that neither its coordinator nor any of its
  placement groups exists.

Import this module only after ``session.connect``, because Ray reads its settings when it is
imported.

A placement group is also called a reservation. ``key`` is ``<job>.<attempt>`` or that pair.
"""

import contextlib
import logging
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any

import ray
from ray._private.state import actors

from orchestrator.cluster.driver.cleanup import ClusterCleanup, OrphanFinder
from orchestrator.cluster.session import call_with_timeout
from orchestrator.cluster.tls import check_certificates_for_unix_user
from orchestrator.errors import LeaseLost, Unavailable
from orchestrator.jobs.model.entities import GroupPresence, GroupView
from workers.agent.address import NodeGone
from workers.contract.group_spec import Assignment, GroupSpec
from workers.contract.messages import NodePlace, StaleServer
from workers.contract.names import JOB, agent_name, coordinator_name, group_key
from workers.contract.orders import ExecOrder
from workers.contract.secrets import Secrets
from workers.coordinator.actor import Coordinator
from workers.coordinator.agent_actors import (
    PickledArgument,
    hold_node,
    list_held_nodes,
    make_agent,
    release_node,
    split_arguments,
)
from workers.coordinator.state_store import StateStore
from workers.system.processes import clean_up_groups
from workers.system.ray_workers import cleanup_site, list_cleanup_sites, make_remote, start_on_node

if TYPE_CHECKING:
    from ray.actor import ActorHandle

_log = logging.getLogger(__name__)

LISTED_PER_S = 200  # reservations, on average, in the search for orphans
REPORT_S = 2.0
DRILL_S = 20.0  # one kind of drill reads and writes storage
EXEC_S = 5.0
NODE_S = 0.02  # to reserve one more node
AGENTS_STARTED_BY_SERVER = 16  # agents that the server creates itself
CLOSE_S = 15.0
SWEEP_S = 15.0  # then the call fails; the node continues, and the next call checks again
KERNEL_S = 30.0  # how long to wait for killed processes that hang in the kernel
# The coordinator must live as long as Ray; Ray ignores a soft node affinity here.
ON_HEAD = {"node:__internal_head__": 0.0001}
_LOCAL_CLEANUP_THREAD = ThreadPoolExecutor(1, "sweep")
_GROUP = re.compile(rf"({JOB})\.(\d+)\.")


class RayGroups:
    """Creates, observes and removes the Ray actors of attempts.

    Implements orchestrator.cluster.backends.GroupBackend; needs ``session.connect``.

    Calls ``wake`` when an observed group has news.
    """

    def __init__(self, wake: Callable[[], None], namespace: str, here: bool) -> None:
        """Set up the adapter, without calling Ray.

        ``here``: the whole cluster runs on this machine, so orphans can be cleaned up without Ray
        tasks.
        """
        self._wake = wake
        # The names of all placement groups, and the monotonic time until which they are reused.
        self._cached_reservations: tuple[list[str], float] = [], 0.0
        self._orphans = OrphanFinder(namespace, here)
        begin, result = (
            (_begin_local_cleanup, _poll_local_cleanup) if here else (_begin_cleanup, _poll_cleanup)
        )
        self._cleanup = ClusterCleanup(begin, result)
        # By group that is being removed: the ids of its nodes. Its placement groups are released
        # before the nodes are cleaned up, so a second try could not look them up.
        self._reserved_node_ids: dict[str, set[str]] = {}
        # By group: the monotonic time since which its processes have survived SIGKILL.
        self._killed_since: dict[str, float] = {}
        # The coordinators that answered the last ``observe``, by group.
        self._responsive: dict[tuple[str, int], ActorHandle] = {}
        # By group: the pending call for its next news, and the number of its last news.
        self._news_calls: dict[tuple[str, int], tuple[ray.ObjectRef, int]] = {}

    def observe(
        self, keys: Sequence[tuple[str, int]], fence: int | None
    ) -> dict[tuple[str, int], GroupView]:
        return call_with_timeout(lambda: self._observe(keys, fence), REPORT_S + 3.0)

    def _observe(
        self, keys: Sequence[tuple[str, int]], fence: int | None
    ) -> dict[tuple[str, int], GroupView]:
        """Ask the coordinators of these groups for their reports, all at once.

        A group is PRESENT if its coordinator answers, and ABSENT if it has neither a coordinator
        nor a reservation. Otherwise it is SILENT.
        """
        # Coordinators that responded last time are called directly, which works even while Ray's
        # control service hangs. All others are looked up with two queries in total, because a busy
        # Ray is too slow for queries per group.
        responsive = self._responsive
        # If this call fails, the next one looks all groups up again.
        self._responsive = {}
        needs_lookup = any(key not in responsive for key in keys)
        existing = self._list_groups_in_ray() if needs_lookup else set()
        views: dict[tuple[str, int], GroupView] = {}
        key_by_call: dict[ray.ObjectRef, tuple[str, int]] = {}
        coordinators: dict[tuple[str, int], ActorHandle] = {}
        for key in keys:
            coordinator = responsive.get(key)
            if coordinator is None and key in existing:
                coordinator = _find_coordinator(group_key(*key))
            if coordinator is not None:
                key_by_call[coordinator.report.remote(fence=fence)] = key
                coordinators[key] = coordinator
            else:
                has_nodes = key in existing and list_held_nodes(group_key(*key))
                views[key] = GroupView(GroupPresence.SILENT if has_nodes else GroupPresence.ABSENT)
        done: list[ray.ObjectRef] = []
        if key_by_call:
            done, _ = ray.wait(list(key_by_call), num_returns=len(key_by_call), timeout=REPORT_S)
        for call, key in key_by_call.items():
            views[key] = GroupView(GroupPresence.SILENT)
            if call in done:
                with contextlib.suppress(ray.exceptions.RayError), _translate_stale_server():
                    views[key] = GroupView(GroupPresence.PRESENT, ray.get(call))
        self._responsive = {
            key: coordinator
            for key, coordinator in coordinators.items()
            if views[key].presence is GroupPresence.PRESENT
        }
        self._await_news(self._responsive)
        return views

    def _await_news(self, coordinators: dict[tuple[str, int], ActorHandle]) -> None:
        """Keep one long poll open on each coordinator, which wakes the server when it has news.

        ``news`` returns the number of the coordinator's latest news once that differs from
        ``seen``. -1 means that we have seen none.
        """
        news_calls: dict[tuple[str, int], tuple[ray.ObjectRef, int]] = {}
        for key, coordinator in coordinators.items():
            call, last_number = self._news_calls.get(key, (None, -1))
            if call is not None:
                finished, _ = ray.wait([call], timeout=0)
                if not finished:
                    news_calls[key] = (call, last_number)
                    continue
                try:
                    last_number = ray.get(call)
                except ray.exceptions.RayError:
                    # A restarted coordinator counts from zero. The next ``observe`` calls it.
                    continue
            call = coordinator.news.remote(seen=last_number)
            call.future().add_done_callback(lambda _: self._wake())
            news_calls[key] = (call, last_number)
        self._news_calls = news_calls

    def existing(self) -> set[tuple[str, int]]:
        """Return (job id, attempt) of every group that still has anything in Ray or on a node."""
        # The parser expects names of actors, which have a dot after the group's key.
        return call_with_timeout(
            lambda: (
                self._list_groups_in_ray(may_lag=True)
                | _parse_group_keys(f"{key}." for key in self._orphans.groups())
            )
        )

    def _list_groups_in_ray(self, may_lag: bool = False) -> set[tuple[str, int]]:
        """Return (job id, attempt) of each group that has an actor or a placement group.

        ``may_lag``: use a recent list of placement groups, which may lack new ones. Ray lists all
        that it ever had, which gets too slow for each pass.
        """
        with_actors = _parse_group_keys(ray.util.list_named_actors())
        names, valid_until = self._cached_reservations
        if not may_lag or time.monotonic() >= valid_until:
            table = ray.util.placement_group_table().values()
            names = [group["name"] for group in table if group["state"] != "REMOVED"]
            # The longer Ray's table is, the longer we reuse it.
            self._cached_reservations = names, time.monotonic() + len(table) // LISTED_PER_S
        # Ray lists the placement groups of all namespaces. Each ``_is_ours`` is a call to Ray, so
        # skip the groups that are known from their actors.
        others = [name for name in names if _parse_group_keys([name]) - with_actors]
        return with_actors | _parse_group_keys(name for name in others if _is_ours(name))

    def create(self, spec: GroupSpec, secrets: Secrets, fence: int) -> None:
        """Reserve an attempt's nodes, and start its coordinator and first agents."""
        if spec.unix_user and not spec.unix_user.optional:
            check_certificates_for_unix_user()
        call_with_timeout(
            lambda: self._create(spec, secrets, fence), 10.0 + NODE_S * len(spec.nodes)
        )

    def _create(self, spec: GroupSpec, secrets: Secrets, fence: int) -> None:
        """Reserve the nodes, then start the coordinator and the first agents, unless it exists."""
        # An existing coordinator may have released some nodes, which we must not reserve again.
        if _find_coordinator(spec.key) is not None:
            return
        _call_for_each_node(partial(hold_node, spec), spec.nodes)
        # The coordinator runs on the head, outlives this driver, and restarts after each crash.
        # ``split_arguments`` keeps its arguments out of Ray's object store.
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
        # Pickle the spec once for all agents.
        pickled = PickledArgument(spec)
        # This only saves time. The coordinator starts all missing agents and handles lost nodes,
        # but its own process must start first.
        for node in spec.nodes[:AGENTS_STARTED_BY_SERVER]:
            with contextlib.suppress(NodeGone):
                make_agent(pickled, node, secrets)

    def assign(self, spec: GroupSpec, assignment: Assignment, secrets: Secrets, fence: int) -> None:
        """Reserve a group's new nodes, and tell its coordinator. It may fail to answer."""

        def ask() -> None:
            coordinator = _find_coordinator(spec.key)
            if coordinator is None:
                return
            for place in assignment.nodes:
                hold_node(spec, place)
            with contextlib.suppress(ray.exceptions.RayError), _translate_stale_server():
                call = coordinator.assign.remote(
                    assignment=assignment, secrets=secrets, fence=fence
                )
                ray.get(call, timeout=REPORT_S)

        call_with_timeout(ask, 10.0)

    def drill(self, job_id: str, attempt: int, fault: str, rank: int) -> str:
        return str(self._ask_coordinator(job_id, attempt, "drill", fault=fault, rank=rank))

    def request_checkpoint(self, job_id: str, attempt: int) -> int:
        return int(self._ask_coordinator(job_id, attempt, "request_checkpoint"))

    def stacks(self, job_id: str, attempt: int) -> dict[int, str]:
        return dict(self._ask_coordinator(job_id, attempt, "stacks"))

    def open_exec(self, job_id: str, attempt: int, order: ExecOrder) -> tuple[int, str]:
        """Prepare a command beside a rank. Return its node's index and the masked command."""
        node, command = self._ask_coordinator(job_id, attempt, "open_exec", order=order)
        return node, command

    def call_exec(self, job_id: str, attempt: int, node: int, method: str, *args: object) -> Any:
        """Call ``method`` on the agent that runs a command. Raises ValueError if that has ended."""

        def ask() -> Any:
            try:
                agent = _find_actor(agent_name(group_key(job_id, attempt), node))
                if agent is not None:
                    return ray.get(getattr(agent, method).remote(*args), timeout=EXEC_S)
            except ray.exceptions.RayTaskError as error:
                raise ValueError(str(error.cause)) from None
            except ray.exceptions.ActorDiedError:
                pass
            except ray.exceptions.RayError as error:
                raise Unavailable(f"the command's node did not respond: {error}") from error
            # The agent does not exist, or has died.
            raise ValueError(
                "the command was ended, because the job has stopped or left its node; "
                "`keepstep get` shows the job's state"
            )

        return call_with_timeout(ask, EXEC_S + 2.0)

    def _ask_coordinator(self, job_id: str, attempt: int, method: str, **arguments: object) -> Any:
        """Pass a user's request to the coordinator. Raises ValueError with its refusal."""

        def ask() -> Any:
            coordinator = _find_coordinator(group_key(job_id, attempt))
            if coordinator is None:
                raise ValueError(
                    "the job has no running processes at the moment; try again when it trains"
                )
            try:
                return ray.get(getattr(coordinator, method).remote(**arguments), timeout=DRILL_S)
            except ray.exceptions.RayTaskError as error:
                raise ValueError(str(error.cause)) from None
            except ray.exceptions.RayError as error:
                raise Unavailable(f"the job did not respond: {error}") from error

        return call_with_timeout(ask, DRILL_S + 2.0)

    def remove(self, job_id: str, attempt: int, fence: int) -> bool:
        return call_with_timeout(
            lambda: self._remove(group_key(job_id, attempt), fence), CLOSE_S + 25.0
        )

    def _remove(self, key: str, fence: int) -> bool:
        """End a group's actors and processes, and release its nodes.

        The coordinator normally cleans up the nodes through its agents. If it cannot, ``_sweep``
        does it. Return whether Ray has confirmed within 5 s that nothing is left.
        """
        coordinator = _find_coordinator(key)
        places = list_held_nodes(key)
        # If this try fails, the next one finds no reservations, but must still sweep these nodes.
        self._reserved_node_ids.setdefault(key, set()).update(place.node_id for place in places)
        has_cleaned_up = False
        if coordinator is not None:
            has_cleaned_up = _close_coordinator(coordinator, fence)
            ray.kill(coordinator)
        for actor in _list_agents(key):
            ray.kill(actor)
        _call_for_each_node(partial(release_node, key), places)
        if not has_cleaned_up:
            self._sweep(key, self._reserved_node_ids.get(key, set()))
        deadline = time.monotonic() + 5.0
        while time.monotonic() < deadline:
            if (
                _find_coordinator(key) is None
                and not _list_agents(key)
                and not list_held_nodes(key)
            ):
                StateStore(key).delete()
                self._orphans.removed(key)
                self._killed_since.pop(key, None)
                self._reserved_node_ids.pop(key, None)
                return True
            time.sleep(0.05)
        return False

    def _sweep(self, key: str, node_ids: set[str]) -> None:
        """End a group's processes and free its shared memory without the help of its agents.

        Covers those of ``node_ids`` that still live, or all living nodes if there are none. Raises
        Unavailable while a node has not finished, so that the caller tries again.

        A process that survives SIGKILL hangs in the kernel, in a driver or file system. We raise
        for KERNEL_S, and then count it as ended, because it executes no more code. A later search
        for orphans removes what it leaves behind.
        """
        # Nodes that share processes and shared memory have the same site, and need one cleanup.
        living_sites = {node["NodeID"]: cleanup_site(node) for node in ray.nodes() if node["Alive"]}
        swept_ids = (node_ids & living_sites.keys()) or set(living_sites)
        survivors, late_sites = self._cleanup.sweep(
            key, {living_sites[node_id] for node_id in swept_ids}, SWEEP_S
        )
        hanging = [
            f"processes {pids} on node {site} hang in the kernel after SIGKILL"
            for site, pids in survivors.items()
        ]
        unfinished = [
            f"node {site} did not end the job's processes within {SWEEP_S:g} s"
            for site in late_sites
        ]
        waited_s = 0.0
        if hanging:
            waited_s = time.monotonic() - self._killed_since.setdefault(key, time.monotonic())
        if unfinished or (hanging and waited_s < KERNEL_S):
            raise Unavailable("; ".join(hanging + unfinished))
        if hanging:
            _log.warning("group %s counts as ended, although %s", key, "; ".join(hanging))


def _call_for_each_node(call: Callable[[NodePlace], None], places: Sequence[NodePlace]) -> None:
    """Make a call to Ray for each node, several at a time. Raises the first error."""
    with ThreadPoolExecutor(8, "nodes") as pool:
        list(pool.map(call, places))


def _close_coordinator(coordinator: ActorHandle, fence: int) -> bool:
    """Ask a coordinator to clean up its group's nodes, and return whether it did."""
    has_cleaned_up = False
    if _has_started(coordinator):
        with contextlib.suppress(ray.exceptions.RayError), _translate_stale_server():
            call = coordinator.close.remote(fence=fence)
            has_cleaned_up = ray.get(call, timeout=CLOSE_S)
    return has_cleaned_up


def _find_coordinator(key: str) -> ActorHandle | None:
    return _find_actor(coordinator_name(key))


def _list_agents(key: str) -> list[ActorHandle]:
    """Return the living agents of the group."""
    agents = [
        _find_actor(name)
        for name in ray.util.list_named_actors()
        if name.startswith(f"{key}.agent.")
    ]
    return [actor for actor in agents if actor is not None]


def _is_ours(placement_group: str) -> bool:
    """Return whether a placement group belongs to this installation.

    Ray lists those of all namespaces.
    """
    with contextlib.suppress(ValueError):
        return ray.util.get_placement_group(placement_group) is not None
    return False


def _begin_local_cleanup(site: str, keys: list[str]) -> Future[dict[str, list[int]]]:
    return _LOCAL_CLEANUP_THREAD.submit(clean_up_groups, keys)


def _poll_local_cleanup(task: Future[dict[str, list[int]]]) -> dict[str, list[int]] | None:
    return task.result() if task.done() else None


def _begin_cleanup(site: str, keys: list[str]) -> Any:
    """Start a Ray task that cleans up the groups ``keys`` at a cleanup site."""
    node = list_cleanup_sites().get(site)
    if node is None:
        raise Unavailable(f"node {site} has just left the cluster")
    return start_on_node(node, clean_up_groups, keys)


def _poll_cleanup(task: Any) -> dict[str, list[int]] | None:
    """Return by group the pids that survived a cleanup task, or None while it runs."""
    try:
        finished, _ = ray.wait([task], timeout=0)
        return ray.get(task) if finished else None
    except (
        ray.exceptions.TaskUnschedulableError,
        ray.exceptions.NodeDiedError,
        ray.exceptions.WorkerCrashedError,
    ):
        raise Unavailable("a node stopped while KeepStep cleaned up there") from None


@contextlib.contextmanager
def _translate_stale_server() -> Iterator[None]:
    """Raise LeaseLost if a coordinator refuses this server because another has taken over."""
    try:
        yield
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, StaleServer):
            raise LeaseLost(str(error.cause)) from None
        raise


def _parse_group_keys(names: Iterable[str]) -> set[tuple[str, int]]:
    """Return (job id, attempt) for each name that starts with ``<job>.<attempt>.``."""
    return {(match[1], int(match[2])) for name in names if (match := _GROUP.match(name))}


def _has_started(actor: ActorHandle) -> bool:
    """Return whether the actor's process accepts calls.

    Waiting for one that still starts would delay its removal.
    """
    return bool(actors(actor._actor_id.hex()).get("State") == "ALIVE")


def _find_actor(name: str) -> ActorHandle | None:
    with contextlib.suppress(ValueError):
        return ray.get_actor(name)
    return None
