"""Measure the CPU time of the real coordinator with many simulated nodes of 8 ranks: while they train, and for a restart.

``python benchmarks/coordinator.py [--nodes 64 256 1024] [--ray]``. A call costs what it takes to pickle the arguments and to unpickle the
answer. Ray's own work for each call comes on top; ``--ray`` measures it and adds it. Time passes only while the coordinator computes or
waits, so neither the simulated agents nor other programs slow it down.
"""

import argparse
import asyncio
import contextlib
import os
import pickle
import secrets
import selectors
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import ray
from ray import cloudpickle

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.report import RankPhase, StepTimes
from keepstep.snapshot.slots import StoredSnapshot
from workers.contract.agent_messages import AgentStatus, FetchStatus, HeldParity
from workers.contract.group_spec import CheckpointPolicy, GroupSpec, Resources, RestartPolicy, Timeouts
from workers.contract.messages import NodePlace, RankReport, RankState, SafeSteps
from workers.contract.orders import FetchParts, LaunchRanks, OpenRendezvous, PrepareFiles
from workers.contract.secrets import Secrets
from workers.coordinator import actor, agents, checkpoint_listing, state_store
from workers.coordinator.agent_actors import split_arguments
from workers.policy.model.actions import AllowRestore, StopRanks
from workers.system import clock

PER_NODE = 8
STOP_S = 0.2  # for an agent to end its ranks
START_S, FETCH_S, STEP_S = 0.5, 0.5, 1.0  # for a script to reach run.restore, for an agent to verify a step, and for a step
TAIL = "step=1234 loss=2.559350 lr=0.0003 tokens/s=10234\n" * 50  # the last log lines of a rank that was killed


class Machine(selectors.DefaultSelector):
    """A core that only the coordinator uses. As the selector of its loop, it skips waiting."""

    def __init__(self) -> None:
        super().__init__()
        self._others_s, self._idle_s = time.thread_time(), 0.0

    def cpu_s(self) -> float:
        return time.thread_time() - self._others_s

    def now(self) -> float:
        return self.cpu_s() + self._idle_s

    @contextlib.contextmanager
    def elsewhere(self) -> Iterator[None]:
        begun = time.thread_time()
        yield
        self._others_s += time.thread_time() - begun

    def select(self, timeout: float | None = None) -> list[Any]:
        with self.elsewhere():
            self._idle_s += timeout or 0.0
            return []


class Agent:
    """Answers as an agent does through Ray. Its ranks take one step a second, and have a large, sharded state."""

    def __init__(self, job: Job, place: NodePlace) -> None:
        self.job, self.place = job, place
        self.version, self.generation, self.fenced, self.restored = 1, -1, -1, 0
        self.started_at = 0.0
        self.ended_at: float | None = None
        self.killed = False  # its first rank
        self.phase, self.fetching = RankPhase.STEP, False
        self.fetch: FetchStatus | None = None
        self._answered = 0  # the newest version that an order's answer reports
        self._waiting: list[asyncio.Future[Any]] = []

    def __getattr__(self, method: str) -> Any:
        return SimpleNamespace(remote=lambda *args: self._call(method, args))

    def _call(self, method: str, args: tuple[Any, ...]) -> asyncio.Future[Any]:
        data, answer = cloudpickle.dumps(args), asyncio.get_running_loop().create_future()
        with self.job.machine.elsewhere():
            name = type(args[1].value).__name__ if method == "apply" else method
            self.job.count_call(name, data)
            getattr(self, f"_{method}")(answer, *pickle.loads(data))
        return answer

    def _answer(self, answer: asyncio.Future[Any], make: Callable[[], object], after_s: float = 0.0) -> None:
        def arrive() -> None:
            if not answer.done():
                with self.job.machine.elsewhere():
                    data = pickle.dumps(make())
                begun = time.thread_time()
                value = pickle.loads(data)
                self.job.unpickling_s += time.thread_time() - begun
                answer.set_result(value)

        asyncio.get_running_loop().call_later(after_s, arrive)

    def _follow(self, answer: asyncio.Future[Any], term: int) -> None:
        self._answer(answer, self.status)

    def _poll(self, answer: asyncio.Future[Any], term: int, version: int, heartbeat_s: float) -> None:
        self._waiting = [answer]
        self._answer(answer, self.status, heartbeat_s if self.version <= max(version, self._answered) else 0.0)

    def _apply(self, answer: asyncio.Future[Any], term: int, order: object) -> None:
        match order:
            case PrepareFiles():
                self._answer(answer, tuple)
            case OpenRendezvous():
                self._answer(answer, lambda: ("10.0.0.1", 4000, True, "0" * 32))
            case StopRanks(generation) if self.fenced < generation:
                self.ended_at = self.ended_at or self.job.now()
                self._answer(answer, lambda: self._stopped(generation), STOP_S)
            case LaunchRanks(launch) if launch.generation > max(self.generation, self.fenced):
                self.generation, self.restored = launch.generation, launch.restore.step
                self.started_at, self.ended_at, self.killed = self.job.now(), None, False
                self._answered = self.version = self.version + 1
                if launch.restore.pending:
                    self.phase, self.fetching, self.fetch = RankPhase.START, False, FetchStatus()
                    self._later(0.05)  # the ranks are forked
                    self._later(START_S, phase=RankPhase.RESTORE)
                self._answer(answer, self.status)
            case FetchParts() if not self.fetching:
                self.fetching = True
                self._later(FETCH_S, fetch=FetchStatus(done=True))
                self._answer(answer, self.status)
            case AllowRestore() if self.fetch is not None:
                self.fetch = None
                self._answered = self.version = self.version + 1
                self._later(FETCH_S)  # the ranks have restored
                self._later(FETCH_S + STEP_S, phase=RankPhase.STEP)
                self._answer(answer, self.status)
            case _:
                self._answer(answer, self.status)

    def _later(self, after_s: float, **changes: object) -> None:
        def change() -> None:
            with self.job.machine.elsewhere():
                vars(self).update(changes)
                self.changed()

        asyncio.get_running_loop().call_later(after_s, change)

    def _stopped(self, generation: int) -> AgentStatus:
        self.fenced = generation
        self._answered = self.version = self.version + 1
        return self.status()

    def changed(self) -> None:
        self.version += 1
        while self._waiting:
            self._answer(self._waiting.pop(), self.status)

    def status(self) -> AgentStatus:
        index, now, step = self.place.index, self.job.now(), self.job.step()
        numbers = range(index * PER_NODE, (index + 1) * PER_NODE) if self.generation >= 0 else ()
        stopped, address = self.fenced >= self.generation, f"10.0.{index // 256}.{index % 256}"
        kept = (step, step - 1) if numbers and (stopped or self.fetch) else ()
        held = tuple(StoredSnapshot(n, at, self.generation, at % 2, False, True, True, verified=False) for n in numbers for at in kept)
        others = [index - index % 4 + (index + turn) % 4 for turn in (1, 2, 3)]  # of its parity group
        covers = tuple(tuple(other * PER_NODE + local for other in others) for local in range(PER_NODE))
        return AgentStatus(
            index,
            f"{index:032x}",
            self.version,
            True,
            None,
            self.generation,
            stopped,
            tuple(self._rank(n, step, now) for n in numbers),
            held,
            {},
            {},
            {},
            at=now,
            seconds_since_report=dict.fromkeys(numbers, 0.1),
            seconds_since_progress=dict.fromkeys(numbers, 0.1),
            fenced_generation=self.fenced,
            active_nodes_hash=self.job.spec.active_nodes_hash if stopped else None,
            peer_address=PeerAddress(address, 4001, f"{index:032x}"),
            addresses=(address,),
            parity=tuple(HeldParity(at, self.job.spec.world_size, covers) for at in kept),
            fetch=self.fetch,
        )

    def _rank(self, number: int, step: int, now: float) -> RankReport:
        place, at, times = self.place, self.started_at, StepTimes(step, 1.0 * step, 0.01 * step, 0.1 * step, 0.01 * step)
        report = RankReport(
            number, place.index, place.node_id, number % PER_NODE, self.generation, 1000 + number, RankState.RUNNING, RankPhase.STEP, at,
            step, now, 1.0, 1.5, reports_steps=True, os_state="S", started_at=at, restored=self.restored, restored_at=at, first_step_at=at,
            new_step_at=at, node_name=place.name, times=times, recent_times=replace(times),
            safe=None if number % PER_NODE else SafeSteps(step, step, step - 1),
        )  # fmt: skip
        if self.phase is not RankPhase.STEP:
            report = replace(report, phase=self.phase, step=None, step_at=None, restored_at=None, first_step_at=None, new_step_at=None)
        victim = self.killed and report.local_rank == 0
        if self.ended_at is None and not victim:
            return report
        return replace(report, state=RankState.EXITED, ended_at=now, signal=9, signaled_by_us=not victim, tail=f"{TAIL}{number}")


class Store:
    """Answers as Ray's key-value store does."""

    def __init__(self, job: Job) -> None:
        self._job, self._values = job, dict[bytes, bytes]()

    async def async_internal_kv_keys(self, prefix: bytes, namespace: bytes) -> list[bytes]:
        return list(self._values)

    async def async_internal_kv_get(self, name: bytes, namespace: bytes) -> bytes:
        return self._values[name]

    async def async_internal_kv_put(self, name: bytes, value: bytes, overwrite: bool, namespace: bytes) -> None:
        self._values[name] = value
        self._job.count_call("state", value)


class Job:
    """A coordinator, its agents, and counts of what it has sent since ``count`` began, by order or method."""

    def __init__(self, nodes: int, storage: str, machine: Machine) -> None:
        self.spec = GroupSpec(
            "job-large", 1, "pytorch", "ddp", ("python", "train.py"), {},
            tuple(NodePlace(index, f"{index:056x}", f"gpu-{index}") for index in range(nodes)), Resources(PER_NODE, 8, 8, 64, None, nodes),
            None, storage, CheckpointPolicy(None, None, 3, "auto"), RestartPolicy(0, 20, 86_400.0), Timeouts(600.0),
        )  # fmt: skip
        self.machine, self.agents = machine, [Agent(self, place) for place in self.spec.nodes]
        self._epoch, self._stuck_at = time.time() - machine.now(), None
        self.count()

    def now(self) -> float:
        return self._epoch + self.machine.now()

    def step(self) -> int:
        return 2 + int((self._stuck_at or self.now()) - self._epoch)

    def count(self) -> None:
        self.calls, self.sent, self.largest, self.unpickling_s = Counter[str](), Counter[str](), Counter[str](), 0.0
        self._since = self.machine.cpu_s(), self.machine.now()

    def count_call(self, name: str, data: bytes) -> None:
        self.calls[name] += 1
        self.sent[name] += len(data)
        self.largest[name] = max(self.largest[name], len(data))

    def cost(self) -> Cost:
        cpu_s, seconds = self.machine.cpu_s() - self._since[0], self.machine.now() - self._since[1]
        return Cost(seconds, cpu_s, self.unpickling_s, self.calls.total(), self.sent.total())

    def lead(self) -> None:
        """Start a coordinator. The previous one must have ended."""
        self.coordinator = actor.Coordinator(*split_arguments(self.spec, Secrets(), 1))
        self.coordinator.clock.reach(self.now())
        self.coordinator._tasks.append(asyncio.create_task(self._serve()))

    def kill(self) -> None:
        """End the coordinator."""
        self.coordinator.agents.closed = True
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    async def _serve(self) -> None:
        """Fetch a report every second, as the server does."""
        while True:
            self.sent["report"] += len(cloudpickle.dumps(await self.coordinator.report(1)))
            await asyncio.sleep(1.0)

    async def until(self, holds: Callable[[], object]) -> None:
        deadline = self.now() + 20
        while not holds():
            if self.now() > deadline:
                raise TimeoutError(f"the group is stuck in {self.coordinator.group.state}")
            await asyncio.sleep(0.01)

    async def train(self, seconds: float) -> Cost:
        self.count()
        await asyncio.sleep(seconds)
        return self.cost()

    async def restart(self) -> Cost:
        """Kill a rank, and return the cost up to the last launch order."""
        self.count()
        self._stuck_at, self.agents[0].killed = self.now(), True
        self.agents[0].changed()
        await self.until(lambda: self.calls["LaunchRanks"] >= len(self.agents))
        return self.cost()

    async def resume(self) -> Cost:
        """Return the cost from the end of ``restart`` to the first new step."""
        self.count()
        await self.until(lambda: self.coordinator.group.generation.has_progressed)
        return self.cost()


@dataclass(frozen=True)
class Cost:
    seconds: float
    cpu_s: float
    unpickling_s: float  # the limit: no coordinator can do with less
    calls: int
    bytes: int


async def _at_once[T](call: Callable[..., T], *args: Any, limit_s: float | None = None) -> T:
    """Stand in for a thread, for which the skipped time would not wait."""
    return call(*args)


@contextlib.asynccontextmanager
async def _training(nodes: int, machine: Machine) -> AsyncIterator[Job]:
    with tempfile.TemporaryDirectory() as storage:
        job = Job(nodes, storage, machine)
        with (
            patch.object(agents, "make_agent", lambda spec, place, secrets, is_reserve: job.agents[place.index]),
            patch.object(state_store, "internal_kv_get_gcs_client", return_value=Store(job)),
            patch.object(actor, "copy_parent_settings"),
            patch.object(asyncio, "to_thread", _at_once),
            patch.object(checkpoint_listing, "run_in_thread", _at_once),
        ):
            job.lead()
            try:
                await job.until(lambda: job.coordinator.group.generation.has_progressed)
                yield job
            finally:
                job.kill()


def with_job[T](nodes: int, work: Callable[[Job], Coroutine[Any, Any, T]]) -> T:
    """Run ``work`` once a job of this size trains."""
    machine = Machine()

    class Loop(asyncio.SelectorEventLoop):
        time = staticmethod(machine.now)

    async def run() -> T:
        async with _training(nodes, machine) as job:
            return await work(job)

    with patch.object(clock, "seconds_since_boot", machine.now), asyncio.Runner(loop_factory=lambda: Loop(machine)) as runner:
        return runner.run(run())


def ray_call_s(calls: int = 2000) -> float:
    """Return the CPU seconds that all threads of the caller spend on one awaited call to an actor, with 100 in flight."""

    class Echo:
        async def echo(self, data: bytes) -> bytes:
            return data

    async def ask(echo: Any, count: int) -> None:
        for _ in range(count):
            await echo.echo.remote(bytes(100))

    async def run(echo: Any) -> float:
        await ask(echo, 100)
        begun = time.process_time()
        await asyncio.gather(*(ask(echo, calls // 100) for _ in range(100)))
        return (time.process_time() - begun) / calls

    os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)  # or Ray leaves one in the home folder, which later clusters demand
    with tempfile.TemporaryDirectory() as folder:
        ray.init("local", num_cpus=1, include_dashboard=False, object_store_memory=80 * 2**20, _temp_dir=folder, logging_level="error")
        try:
            return asyncio.run(run(ray.remote(Echo).remote()))
        finally:
            ray.shutdown()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[64, 256, 1024])
    parser.add_argument("--seconds", type=float, default=32.0, help="of training, for each size")
    parser.add_argument("--ray", action="store_true", help="start Ray to measure its CPU time per call")
    options = parser.parse_args()
    call_s = ray_call_s() if options.ray else None

    async def measure(job: Job) -> tuple[Cost, Cost, Cost]:
        await job.train(2.0)
        return await job.train(options.seconds), await job.restart(), await job.resume()

    def with_ray(cost: Cost, per_s: float) -> str:
        return "not measured" if call_s is None else f"{(cost.cpu_s + cost.calls * call_s) / per_s:.2f}"

    print("| nodes | training: cores | with Ray | limit | kB/s sent | restart: CPU s | with Ray | limit | MB sent ", end="")
    print("| calls/s in training | calls in a restart | then, to the first step: CPU s | calls |\n" + "|---" * 13 + "|")
    for nodes in options.nodes:
        train, restart, resume = with_job(nodes, measure)
        cells = [nodes, f"{train.cpu_s / train.seconds:.3f}", with_ray(train, train.seconds), f"{train.unpickling_s / train.seconds:.3f}"]
        cells += [f"{train.bytes / train.seconds / 1e3:.0f}", f"{restart.cpu_s:.2f}", with_ray(restart, 1), f"{restart.unpickling_s:.2f}"]
        cells += [f"{restart.bytes / 1e6:.1f}", round(train.calls / train.seconds), restart.calls, f"{resume.cpu_s:.2f}", resume.calls]
        print("|", " | ".join(map(str, cells)), "|", flush=True)
    print("\nA restart lasts from the kill to the last launch order. The limit is the time to unpickle the agents' answers.")
    print("Goals with 1,024 nodes: at most 0.5 cores, and at most 3 s for a restart.")
    print("Ray's own work for each call is not included." if call_s is None else f"Ray adds {call_s * 1e3:.2f} ms to each call.")


if __name__ == "__main__":
    main()
