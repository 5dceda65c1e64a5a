"""A simulated Ray: Groups and Nodes over simulated groups; calls get lost, come late or twice, or are not answered."""

from collections.abc import Callable, Sequence

from orchestrator.errors import LeaseLost, Unavailable
from orchestrator.jobs.model.entities import Attempt, GroupPresence, GroupView
from orchestrator.nodes.model.node import DesiredNodeState, Node, NodeState
from tests.simulation.clock import Crash, Dice, SimClock
from tests.simulation.group import SimGroup
from tests.simulation.leftovers import LeftoverMemory
from tests.simulation.storage import Storage
from workers.contract.group_spec import Assignment, GroupSpec
from workers.contract.health import NodeFault
from workers.contract.messages import GroupPhase, NodePlace, StaleServer
from workers.contract.secrets import Secrets

Key = tuple[str, int]
NODE_CPUS = 4.0
NOTICED_S = 30.0  # after which Ray loses a node that is unplugged


class SimCluster:
    def __init__(self, clock: SimClock, dice: Dice, nodes: int) -> None:
        self.clock, self.dice, self.storage = clock, dice, Storage()
        self.groups: dict[Key, SimGroup] = {}
        self.flaws: dict[str | int, str] = {}  # see ``SimGroup``
        self.made: dict[Key, list[SimGroup]] = {}  # including removed groups
        self.leftovers = LeftoverMemory()
        self.down: set[str] = set()  # lost nodes
        self.unplugged: dict[str, float] = {}  # nodes without network that Ray has not lost yet: since when
        self.draining: set[str] = set()
        self.cordoned: set[str] = set()
        self.deadlines: dict[str, float] = {}  # of draining nodes
        self.shutdowns: dict[str, tuple[float, float]] = {}  # (since, deadline) by node; it goes down sooner if no group needs it
        self.cuts_off = dice.random.random() < 0.5  # what runs on a lost node goes on for a while
        self.cut_off: dict[tuple[Key, str], float] = {}  # until when something of a group runs on such a node, or until that is back
        self.node_ids = [f"node{n}" for n in range(nodes)]
        self.labels: dict[str, dict[str, str]] = {}  # by node; one with a gpu_type has GPUs
        self.silent_until = 0.0  # Ray itself does not answer
        self.late: list[tuple[float, Callable[[], None]]] = []
        self.calls = "done"  # or the next call is: lost, late, twice
        self.watch: Callable[[SimGroup, bool], None] = lambda group, acted: None  # see SimGroup
        self.in_between: Callable[[], None] = lambda: None  # what others do while a pass waits for Ray
        self.read_fault: Callable[[str], NodeFault | None] = lambda node: None  # see SimGroup
        self.violations: list[str] = []
        self.secrets: dict[str, dict[str, str]] = {}  # by group: what its ranks were given
        self.on_call: set[Key] = set()  # groups made by calls that were in time
        self.saved_attempt: Callable[[str, int], Attempt | None] = lambda job_id, number: None

    # time

    def advance(self, moment_s: float = 1.0) -> None:
        """Catch up with the clock. Ranks, agents and coordinators act once in each moment."""
        now = self.clock.now()
        due = [call for at, call in self.late if at <= now]
        self.late = [(at, call) for at, call in self.late if at > now]
        for call in due:
            call()
        self.down |= {node for node, since in self.unplugged.items() if now - since > NOTICED_S}
        self.down |= {node for node, (_, deadline) in self.shutdowns.items() if now >= deadline or not self._is_needed(node)}
        self.unplugged = {node: since for node, since in self.unplugged.items() if node not in self.down}
        for key in sorted(self.groups):
            group = self.groups[key]
            if not group.placed and self._fits(group):
                group.place(group.spec.nodes, now)
            for node in self.node_ids:
                if until := group.node_is(node, node in self.down, node in self.unplugged, now):
                    self.cut_off[key, node] = until
            group.advance(now, moment_s)

    def _is_needed(self, node: str) -> bool:
        groups = (group for group in self.groups.values() if group.report.phase is not GroupPhase.ENDED)
        return any(node == "head" or node in {one.node_id for one in g.reserved or g.spec.nodes} for g in groups)

    def _fits(self, group: SimGroup) -> bool:
        if any(place.node_id in self.down for place in group.spec.nodes):
            return False
        used = self._used()
        return all(used[place.node_id] + group.spec.resources.cpus_per_node <= NODE_CPUS + 1e-6 for place in group.spec.nodes)

    def _used(self) -> dict[str, float]:
        used = dict.fromkeys(self.node_ids, 0.0)
        for group in self.groups.values():
            for agent in group.reserved:
                used[agent.node_id] += group.spec.resources.cpus_per_node
        return used

    # faults that the driver injects

    def terminate(self, node: str, limit_s: float = 200.0) -> None:
        """Send SIGTERM to a node, or to "head"."""
        self.shutdowns.setdefault(node, (self.clock.now(), self.clock.now() + limit_s))

    def restart(self, node: str) -> None:
        del self.shutdowns[node]
        self.down.discard(node)

    def vanish(self, key: Key) -> None:
        """Ray loses coordinator and placement group; the ranks die with them, and their shared memory stays."""
        if (group := self.groups.pop(key, None)) is not None:
            self.leftovers.leave(group.everyone.values())
        self.on_call.discard(key)

    # ports

    def nodes(self) -> tuple[Node, ...]:
        self.in_between()
        self._answer()
        used = self._used()
        gpus = {node: 4 if "gpu_type" in self.labels.get(node, {}) else 0 for node in self.node_ids}
        wishes = dict.fromkeys(self.cordoned, DesiredNodeState.CORDONED) | dict.fromkeys(
            (*self.draining, *self.shutdowns), DesiredNodeState.DRAINING
        )
        return tuple(
            Node(
                node, node, "10.0.0.1", NodeState.UNREACHABLE if node in self.down else NodeState.READY, NODE_CPUS, gpus[node], 64.0,
                NODE_CPUS - used[node], gpus[node], 64.0, labels=self.labels.get(node, {}),
                desired=wishes.get(node, DesiredNodeState.SCHEDULABLE),
                deadline=self.deadlines.get(node),
            )
            for node in self.node_ids
        )  # fmt: skip

    def observe(self, keys: Sequence[Key], fence: int | None) -> dict[Key, GroupView]:
        self._answer()
        return {key: self._view(key, fence) for key in keys if not self.dice.fault(0.02)}

    def _view(self, key: Key, fence: int | None) -> GroupView:
        group, now = self.groups.get(key), self.clock.now()
        if group is None:
            return GroupView(GroupPresence.ABSENT)
        if not group.answers(now):
            return GroupView(GroupPresence.SILENT)
        if fence is not None:
            _stale(group, fence, late=False)
        if group.history and self.dice.fault(0.05):
            late = self.dice.random.choice(group.history)  # a report that was under way for long
            return GroupView(GroupPresence.PRESENT, late)
        return GroupView(GroupPresence.PRESENT, group.report)

    def existing(self) -> set[Key]:
        self._answer()
        return set(self.groups) | self.leftovers.search(self.clock.now())

    def create(self, spec: GroupSpec, secrets: Secrets, fence: int) -> None:
        self.secrets[spec.key] = dict(secrets.values)
        self._call(lambda late: self._create(spec, fence, late))

    def _create(self, spec: GroupSpec, fence: int, late: bool) -> None:
        key = (spec.job_id, spec.attempt)
        if key in self.groups:
            return
        saved = self.saved_attempt(*key)
        if saved is None or (saved.nodes != spec.nodes and not late):
            self.violations.append(f"nothing is done that was not saved before: {key} on {spec.nodes}")
        older = self.left_of(spec.job_id)
        if older and not late:
            self.violations.append(f"one live group: {key} was made while {older} existed")
        group = self.groups[key] = SimGroup(spec, fence, self.clock.now(), self.dice, self.storage)
        group.flaws, group.shutdowns, group.read_fault = self.flaws, self.shutdowns, lambda node: self.read_fault(node)
        self.made.setdefault(key, []).append(group)
        group.watch, group.violations, group.ranks_outlive_node = self.watch, self.violations, self.cuts_off
        if not late:
            self.on_call.add(key)
            group.holds = lambda place: self._is_saved(key, place)

    def _is_saved(self, key: Key, place: NodePlace) -> bool:
        saved = self.saved_attempt(*key)
        return saved is not None and place in saved.nodes

    def assign(self, spec: GroupSpec, assignment: Assignment, secrets: Secrets, fence: int) -> None:
        def effect(late: bool) -> None:
            group, now = self.groups.get((spec.job_id, spec.attempt)), self.clock.now()
            if group is None or not (group.answers(now) and (group.placed or assignment.end)) or _stale(group, fence, late):
                return
            if assignment.end:
                group.grace_s = assignment.end.grace_s
                group.may_drop_state |= not assignment.end.will_resume
            else:
                group.place(assignment.nodes, now)
                if assignment.reserves:
                    group.place(assignment.reserves, now, is_reserve=True)
            group.coordinator.assign(assignment, now)
            if assignment.revision and assignment.revision.number == group.coordinator.revision:
                self.secrets[spec.key] = dict(secrets.values)

        self._call(effect)

    def remove(self, job_id: str, attempt: int, fence: int) -> bool:
        if self.dice.fault(0.25):
            return False  # an agent still holds on
        group = self.groups.get((job_id, attempt))
        if group is not None and any(agent.living and agent.unplugged_since for agent in group.reserved):
            raise Unavailable("a node did not end the group's processes")
        self._call(lambda _late: self._remove((job_id, attempt)))
        return (job_id, attempt) not in self.groups

    def left_of(self, job_id: str) -> list[Key]:
        """Groups of a job of which anything exists, without those that a late call made."""
        runs = {key for (key, node), until in self.cut_off.items() if until > self.clock.now() and node in self.down}
        return sorted(key for key in runs | (self.on_call & self.groups.keys()) if key[0] == job_id)

    def _remove(self, key: Key) -> None:
        self.vanish(key)
        self.leftovers.sweep(key, self.down, self.clock.now())

    def stacks(self, job_id: str, attempt: int) -> dict[int, str]:
        raise ValueError("simulated ranks have no processes")

    def open_exec(self, job_id: str, attempt: int, order: object) -> tuple[int, str]:
        raise ValueError("simulated ranks have no processes")

    def call_exec(self, job_id: str, attempt: int, node: int, method: str, *args: object) -> object:
        raise ValueError("simulated ranks have no processes")

    def drill(self, job_id: str, attempt: int, fault: str, rank: int) -> str:
        self._answer()
        group = self.groups.get((job_id, attempt))
        found = next((r for r in group.ranks if r.rank == rank and r.ended_at is None), None) if group is not None else None
        if found is None:
            raise ValueError(f"rank {rank} is not running")
        if fault in ("stop", "hang"):
            found.hung = True
        else:
            found.end(self.clock.now(), signal=9)
        return f"{fault}: rank {rank}"

    def _answer(self) -> None:
        if self.clock.now() < self.silent_until or self.dice.fault(0.02):
            raise Unavailable("Ray does not answer")

    def _call(self, effect: Callable[[bool], None]) -> None:
        """A call that changes something: done, done twice, lost, late, done but not answered, or with a crash around it."""
        if self.dice.fault(0.02):
            raise Crash("before the call")
        if self.clock.now() < self.silent_until:
            raise Unavailable("Ray does not answer")
        fate, self.calls = self.calls, "done"
        if self.dice.fault(0.05) or fate == "late":
            self.late.append((self.clock.now() + self.dice.between(0.5, 40), lambda: effect(True)))
            raise Unavailable("timed out; the call is still under way")
        if self.dice.fault(0.03) or fate == "lost":
            raise Unavailable("lost")
        effect(False)
        if self.dice.fault(0.05) or fate == "twice":
            effect(False)
        if self.dice.fault(0.03):
            raise Unavailable("done, but the answer was lost")
        if self.dice.fault(0.02):
            raise Crash("after the call")


def _stale(group: SimGroup, fence: int, late: bool) -> bool:
    """Follow a newer server and refuse an older one. A late call has no caller left to receive the refusal."""
    try:
        group.coordinator.follow_server(fence)
    except StaleServer as error:
        if late:
            return True
        raise LeaseLost(str(error)) from None
    return False
