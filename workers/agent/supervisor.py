"""What an agent does without orders: it prepares its node, watches launcher, ranks and neighbors, and cleans up.

- An agent without a coordinator ends its ranks, so that nothing leaks or trains beside its successor. Its snapshots stay.
- So does an agent that cannot reach a neighbor, and much sooner: its ranks cannot train anyway, and another node may replace it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import time
import uuid
from collections.abc import Awaitable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from keepstep.frameworks.registry import FRAMEWORKS, strategy_of
from keepstep.launcher.process_tree import adopt_orphans
from keepstep.rank.strangers import TRUSTED_NETWORKS, report_strangers_at, trust
from keepstep.reasons import EventReason
from workers.agent.compiled_kernels import CompiledKernels
from workers.agent.coordinator_state import StateKeeper
from workers.agent.execs import Execs
from workers.agent.folder_watch import FolderWatch
from workers.agent.gpu_memory import GpuMemory
from workers.agent.inheritance import Inheritance
from workers.agent.isolation import isolate
from workers.agent.job_files import JobFiles
from workers.agent.leader import Leader
from workers.agent.links import PROBE_S, Links
from workers.agent.network_interface import addresses_of, interface_of
from workers.agent.profiling import Profiling
from workers.agent.rank_environment import node_environment
from workers.agent.ranks import LOG_FLUSH_S, Ranks
from workers.agent.ray_settings import copy_parent_settings
from workers.agent.redundancy import Redundancy
from workers.agent.share_writer import ShareWriter
from workers.agent.snapshot_survey import SnapshotSurvey
from workers.agent.staging import Staging
from workers.agent.state_fetch import StateFetch
from workers.agent.warm_launchers import warm_launcher_for
from workers.agent.working_dir import StorageRefused, home_of, missing, prepare
from workers.checkpoint.catalog import clear_staged
from workers.contract.agent_messages import AgentStatus, Link
from workers.contract.group_spec import GroupSpec, check_schema
from workers.contract.messages import FailureClass, NodePlace
from workers.contract.orders import Adopt
from workers.contract.secrets import Secrets
from workers.logs.retention import RetentionSchedule
from workers.metrics.recorder import MetricRecorder
from workers.preparation.context import CannotPrepare, ChangedInput, Preparation, UnusableJob
from workers.preparation.node import prepare_node
from workers.state.copies import drop_other_lineups
from workers.state.inbox import Inbox
from workers.state.keeping import Relay, serve_pieces
from workers.state.parity import Parity
from workers.state.port import Port
from workers.state.rebuild import serve_parity
from workers.state.rounds import serve_rounds
from workers.state.sketches import serve_sketches
from workers.state.sources import MemorySource, serve
from workers.state.stripes import serve_stripes
from workers.system.background import in_thread
from workers.system.private_files import make_private
from workers.system.processes import (
    MARK,
    SHM,
    container_temporary_folder,
    end_group,
    make_folders,
    node_mark,
    remove_folders,
    temporary_folder,
)
from workers.system.unix_users import own

_log = logging.getLogger(__name__)

STARTUP_POLL_S = 0.02  # how often we read status pages while ranks start
TRAINING_POLL_S = 0.1  # while they train; the launcher reports their end
FOLDER_POLL_S = 0.25
STRANGER_POLL_S = 2.0  # the kernel's table of sockets takes milliseconds to read
PREPARE_PAUSES_S = (1.0, 4.0)  # between attempts to create the working directory


class Supervisor:
    """The state and the background tasks of an agent. ``Agent`` adds the orders."""

    def __init__(self, spec: GroupSpec, place: NodePlace, address: str, adopts: bool, secrets: Secrets, owner: str) -> None:
        """``adopts``: this process runs only the agent, so it may end all orphans below it. ``secrets``: passed to the ranks, never
        reported. ``owner``: the KeepStep installation that runs the group."""
        check_schema(spec)
        index = self.index = place.index
        self.address, self.addresses = address, addresses_of(address)
        self.incarnation = uuid.uuid4().hex
        self.version = 1
        self.leader = Leader(place.node_id)
        self._serves_store = FRAMEWORKS[spec.framework].rendezvous_store
        self.mark = node_mark(spec.key, index, owner)
        if adopts:
            copy_parent_settings()
        isolation = isolate(spec, self.mark)
        self.shm, self.tmp = own(SHM) / self.mark, temporary_folder(self.mark)
        if spec.warm and spec.in_container and own(SHM) == SHM:  # with a Unix user, the engine would die with the attempt's cgroup
            self.tmp = container_temporary_folder(self.mark)
        self.problem = isolation.problem
        self._problem_kind = FailureClass.USER if self.problem else FailureClass.UNKNOWN  # the node may be fine for other projects
        if isolation.is_transient:
            self._problem_kind = FailureClass.INFRASTRUCTURE
        self._cgroups = isolation.cgroups
        self._input_changed = False  # ``problem`` is a ChangedInput
        self._storage_refused = False  # ``problem`` is a StorageRefused
        self.fenced = spec.first_generation - 1  # newest generation with a stop order; it must never start again
        self.stuck: list[int] = []
        self._missing: tuple[str, ...] | None = None  # of ``success.files``
        self._change = asyncio.Event()
        self._watch_now = asyncio.Event()  # ends a pause of ``_watch``
        self._answering, self._answered = 0, 0  # running orders that answer with the status, and the version of the last answer
        self._order = asyncio.Lock()  # serializes launch and stop
        self._work: Path | None = None
        self._closed = False
        end_group(f"{spec.key}.{index}")  # remains of an earlier agent
        self.inheritance = Inheritance(self.shm, place.name)
        inherited = self.inheritance.take_over(spec) if index in spec.positions and not self.problem else None
        clear_staged(self.shm)
        self.keeper = StateKeeper(self.shm, isolation.key)
        self.ranks = Ranks(
            spec,
            self.mark,
            index,
            self.shm,
            self.tmp,
            home_of(spec.storage_url, spec.job_id),
            self._changed,
            interface_of(address),
            secrets,
        )
        self.storage = self.ranks.storage
        self.ranks.notes += [(0, EventReason.MEMORY_NOT_LIMITED, isolation.warning)] if isolation.warning else []
        if adopts and not spec.in_container:  # a container ends its own orphans, and its engine must live to remove it
            self.ranks.own_children = adopt_orphans()
        env = node_environment(os.environ) | {MARK: self.mark, "TMPDIR": str(self.tmp)}
        changed = functools.partial(asyncio.get_running_loop().call_soon_threadsafe, self._changed)
        self.preparation = Preparation(spec, place.label, self.tmp, env, self.ranks.secrets.values, changed)
        if inherited:
            MetricRecorder(self.shm, spec.storage_url, inherited.generation[0], self.ranks.mask.text, self.storage.require_mounted).drain()
        self.recorder = MetricRecorder(self.shm, spec.storage_url, spec.attempt, self.ranks.mask.text, self.storage.require_mounted)
        self.recorder.start()
        self.profiling = Profiling(self.ranks)
        self._log_retention = RetentionSchedule()
        self.execs = Execs(self.ranks)
        self.files = JobFiles(self.ranks, self._changed, self.preparation.find_parent_url)
        self.kernels = CompiledKernels(self.ranks)
        self.gpu_memory = GpuMemory(self.ranks)
        self.folders = FolderWatch(self.ranks, place.label)
        self._trusted: Sequence[str] = ()
        self.inbox = Inbox(self.shm)
        self.relay: Relay | None = None  # of a generation that resizes
        self.port = Port(address, self.inbox.receive)
        self.parity = Parity(self.shm)  # each launch makes a new one
        self.redundancy = Redundancy(self.ranks, self.inbox, changed)
        self.links = Links(spec.timeouts.network_s)
        self._severed: Link | None = None  # the broken link for which we ended this generation
        self._hosts: tuple[str, ...] = ()  # of the newest launch
        self._adoption = Adopt((0, 0), (), ())  # the newest such order
        self._adopt(replace(spec, nodes=self.keeper.kept.nodes or spec.nodes))
        self._tasks = [asyncio.create_task(t) for t in (self._prepare(), self._watch(), self._exit_without_leader(), self.kernels.keep())]
        self._tasks.append(asyncio.create_task(self._watch_folders()))
        if strategy_of(spec.framework, spec.strategy).peer_variables:
            self._tasks.append(asyncio.create_task(self._watch_ports()))
        if spec.resources.nodes > 1:
            self._tasks.append(asyncio.create_task(self._watch_links()))
        self._open_port()

    def _open_port(self) -> None:
        """Answer the job's other nodes. A job on one node needs this too, when it moves."""
        serve(self.port, MemorySource(self.shm))
        serve_pieces(self.port, self.shm)
        serve_stripes(self.port, MemorySource(self.shm))
        serve_sketches(self.port, self.shm)
        serve_parity(self.port, self.shm)
        serve_rounds(self.port, lambda: self.redundancy.rounds)
        self._tasks.append(asyncio.create_task(self.port.serve()))

    def _adopt(self, spec: GroupSpec) -> None:
        """Take this node's place in the lineup of ``spec``. It does not count as stopped until it has surveyed its snapshots again."""
        self.spec = self.ranks.spec = spec
        self.keeper.adopt(spec.nodes)
        self.survey = SnapshotSurvey(self.shm, self.ranks.numbers, spec.world_size, spec.first_generation - 2)
        self.staging = Staging(self.shm, self.ranks.numbers, spec.world_size, spec.timeouts.start_s, self.storage.reading)
        self.shares = ShareWriter(spec, self.index, self.shm, self.storage.require_mounted)
        self.fetch = StateFetch(self.shm, self.index, spec, self._changed)

    def _changed(self) -> None:
        self.version += 1
        self._change.set()
        self._watch_now.set()

    async def _prepare(self) -> None:
        """Prepare the node and start the launcher. Retry first, because errors of disks, storage and package indexes may be temporary."""
        for pause in () if self.problem else (*PREPARE_PAUSES_S, None):
            if self.storage.expects_owner:
                await self.storage.reading.wait_until_passed()
            try:
                self._make_folders()
                work = await in_thread(prepare, self.spec.storage_url, self.spec.job_id, self.spec.bundle_url, self.spec.outputs.values())
                if self.spec.prepares:
                    self.preparation.work = work
                    self.ranks.runtime = await in_thread(prepare_node, self.preparation, self.index == self.spec.lineup[0])
                    self.ranks.notes += [(0, EventReason.SETTINGS_CHANGED, text) for text in self.preparation.changed_inputs.values()]
                    if self.preparation.package_conflicts:
                        self.ranks.notes.append((0, EventReason.PACKAGE_CONFLICT, self.preparation.package_conflicts))
                self.ranks.warm = warm_launcher_for(self.spec, self.ranks.runtime, self._cgroups)
                self._make_folders()
                self.folders.hold()
                self.ranks.start_launcher(work)
                self._work = work
                break
            except Exception as error:  # storage libraries raise many types
                user_error = isinstance(error, UnusableJob)
                if user_error or pause is None:
                    self._input_changed = isinstance(error, ChangedInput)
                    self._storage_refused = isinstance(error, StorageRefused)
                    self._problem_kind = FailureClass.USER if user_error else FailureClass.INFRASTRUCTURE
                    self.problem = f"{type(error).__name__}: {error}" if not isinstance(error, CannotPrepare) else str(error)
                    break
            await asyncio.sleep(pause)
        self._changed()

    async def _watch(self) -> None:
        """Read status pages and pins, and restart the launcher if it has exited."""
        while not self._closed:
            await self._pause()
            try:
                if self.ranks.living:
                    self._read_progress(only_urgent=True)
                await self._maintain()
            except Exception:  # this task must not end
                _log.exception("checking the ranks failed; trying again")

    async def _pause(self) -> None:
        """Wait for the next look. A change ends a long pause; in a short one, looks would only compete with a restart."""
        if self._watch_now.is_set() or (self.ranks.living and not self.ranks.all_training):
            await asyncio.sleep(STARTUP_POLL_S)
        else:
            timer = asyncio.get_running_loop().call_later(TRAINING_POLL_S, self._watch_now.set)
            await self._watch_now.wait()
            timer.cancel()
        self._watch_now.clear()

    async def _watch_links(self) -> None:
        """End the ranks when a link to a neighbor breaks."""
        while not self._closed:
            await asyncio.sleep(PROBE_S)
            self.links.probe(restart_is_cheap=any(r.restored_at for r in self.ranks.reports()))
            if broken := self.links.broken():
                if self.ranks.living and self._severed is None:
                    self._severed = broken[0]
                    self._run_in_background(self._stop(self.ranks.generation))  # it verifies snapshots, and probes must go on
                self._changed()

    async def _watch_folders(self) -> None:
        """Repair the node's folders after a cleaning. Waiting for a second look lets the cleaner finish."""
        cleaned = None
        while not self._closed:
            rounds = self.redundancy.rounds
            before, cleaned = cleaned, self.folders.find_cleaned(*(rounds.list_files() if rounds else ()))
            if before and cleaned:
                with contextlib.suppress(OSError):  # the next look tries again; SavingOverdue reports a lasting failure
                    self._trust(self._trusted)
                    self.keeper.forget_file()
                    self.inheritance.record(self.inheritance.lineage)
                    if rounds:
                        rounds.recreate_files()
                    await self.folders.finish_repair(cleaned)
            if self.ranks.launcher_lives:
                await self.folders.guard_roots()
            await asyncio.sleep(FOLDER_POLL_S)

    async def _watch_ports(self) -> None:
        """Report strangers at the servers of TensorFlow and JAX. These open their ports themselves, so no gate can stand before them."""
        while not self._closed:
            await asyncio.sleep(STRANGER_POLL_S)
            with contextlib.suppress(OSError):
                await asyncio.to_thread(report_strangers_at, self.shm, self.ranks.ports())

    async def _maintain(self) -> None:
        """Free old copies, check success files, save the coordinator's state, and restart the launcher, if necessary."""
        if self.redundancy.has_outgrown_restore():
            async with self._order:  # a stop must not list what is being removed
                if self.ranks.living:
                    await asyncio.to_thread(self._drop_other_lineups)
        if self.spec.success.files and self._missing is None and self.ranks.all_succeeded and self._work is not None:
            generation = self.ranks.generation
            missing_now = await asyncio.to_thread(missing, self._work, self.spec.success.files)
            if (not missing_now or await self._has_folder()) and self.ranks.generation == generation:
                self._missing = missing_now
                self._changed()
        if self.keeper.behind and not self._closed:
            with contextlib.suppress(OSError):
                await asyncio.to_thread(self.keeper.write)
        if self._work is not None and not (self.ranks.launcher_lives or self.ranks.problem or self._closed):
            if not await self._has_folder() or self._closed:
                return
            try:
                self._make_folders()
                self.ranks.start_launcher(self._work)
            except OSError as error:
                self.ranks.problem = f"cannot start its launcher: {error}"
                self._changed()

    async def _has_folder(self) -> bool:
        """Return whether the working directory is usable. With an object store, it lies on the node."""
        return not self.storage.is_local or await self.storage.reading.passes()

    def _drop_other_lineups(self) -> None:
        drop_other_lineups(self.shm, self.ranks.numbers, self.spec.world_size)
        self.parity.drop_other_sizes()

    def _read_progress(self, only_urgent: bool = False) -> None:
        """Read status pages before pins: if a rank is seen past a step, its pin of that step must be visible too."""
        with contextlib.suppress(OSError, ValueError):  # a status page is being replaced; the next reading succeeds
            self.ranks.read_boards(only_urgent)
        if self.survey.read_pins():
            self._changed()

    async def _exit_without_leader(self) -> None:
        """End everything and exit once no coordinator can reach this agent any more."""
        await self.leader.lost()
        if not self._closed:
            try:
                await self._close(keep_snapshots=self.inheritance.lineage is not None)
            finally:
                os._exit(0)

    def _make_folders(self) -> None:
        """Create the node's folders again if someone has cleaned /dev/shm or /tmp. Raises RuntimeError after ``close``."""
        if self._closed:
            raise RuntimeError("this agent is closed and starts nothing any more")
        self.folders.claim_roots()
        make_folders(self.mark)
        make_private(self.tmp)

    def _trust(self, hosts: Sequence[str]) -> None:
        """Let the job's other machines connect. Never list this one: that would admit all its users."""
        self._make_folders()
        trust(self.shm, (host for host in hosts if host not in self.addresses), os.environ.get(TRUSTED_NETWORKS, ""))
        self._trusted = hosts

    def status(self) -> AgentStatus:
        stopped = self.survey.generation >= self.ranks.generation and not self.ranks.living
        if self.ranks.living:
            self._read_progress()
        notes, notes_left_out = self.ranks.list_recent_notes()
        status = AgentStatus(
            index=self.index,
            incarnation=self.incarnation,
            version=self.version,
            ready=self.ranks.ready,
            problem=self.problem or self.ranks.problem,
            problem_kind=FailureClass.USER if self.ranks.problem and self.ranks.job_is_at_fault else self._problem_kind,
            error=self.ranks.error,
            generation=self.ranks.generation,
            stopped=stopped,
            ranks=self.redundancy.reports(),
            holdings=self.survey.held,
            staged=dict(self.staging.answers),
            pinned=dict(self.survey.pinned),
            metrics=self.ranks.metrics(),
            stuck=tuple(self.stuck),
            at=time.time(),
            silent=self.ranks.silent(),
            idle=self.ranks.idle(),
            quiet=self.ranks.quiet(),
            missing_files=self._missing,
            copying=self.files.copying,
            retries_files=self.files.is_retrying,
            storage=self.storage.status,
            doubtful_checkpoint=self.files.doubtful_checkpoint,
            stacks_of=self.ranks.evidence.asked_at,
            stacks=self.ranks.evidence.stacks,
            notes=notes,
            notes_left_out=notes_left_out,
            jumps=tuple(self.recorder.check.warnings),
            rise=self.recorder.rise,
            copies=self.survey.copies,
            parity=self.survey.parity,
            sketches=self.survey.sketches,
            copy=self.redundancy.copy_status(),
            lineage=self.inheritance.lineage,
            verdict=self.ranks.verdict(),
            replicas=self.survey.read_replicas(),
            replica_samples=self.survey.samples.digests if stopped else (),
            separates_replicas=self.ranks.separates_replicas,
            fetch=self.fetch.status,
            saving=self.shares.progress,
            fenced=self.fenced,
            lineup=self.spec.lineup_hash if stopped else None,
            inbox=self.port.address,
            broken_links=self.links.broken(),
            network_s=self.links.limit_s,
            severed=self._severed,
            addresses=self.addresses,
            preparing=self.preparation.doing,
            input_changed=self._input_changed,
            storage_refused=self._storage_refused,
        )
        return self.ranks.mask.message(status)

    def _run_in_background(self, work: Awaitable[Any]) -> None:
        """Run ``work`` without waiting for it. Ignores its errors."""

        async def quietly() -> None:
            with contextlib.suppress(Exception):
                await work

        self._tasks = [task for task in self._tasks if not task.done()]
        self._tasks.append(asyncio.create_task(quietly()))

    async def _stop(self, generation: int) -> None:
        if self.storage.is_local and generation > self.fenced:
            self.storage.reading.start()
        async with self._order:
            self.fenced = max(self.fenced, generation)
            if self.ranks.generation <= generation and (self.survey.generation < self.ranks.generation or self.ranks.living):
                self.redundancy.end()
                self.fetch.cancel()
                self.stuck = await self.ranks.stop(generation)
                if self.ranks.all_succeeded:  # the job ends, so later warnings would reach no user
                    await asyncio.to_thread(self.recorder.finish_check, self.ranks.generation)
                self.files.stopped(generation)  # before the survey, which makes this node count as stopped
                if not self.stuck:
                    await self._survey()
                self._changed()
            elif self.ranks.generation <= generation:  # an earlier agent may have left files
                self.files.stopped(generation)

    async def _survey(self) -> None:
        generation, saving = self.ranks.generation, self.shares.progress
        await self.survey.take(generation, saving.step if saving else None, self.inbox.take(generation))
        self.ranks.notes += [note for note in self.survey.damaged() if note not in self.ranks.notes]

    def _close_relay(self) -> None:
        if self.relay is not None:
            self.relay.close()
        self.relay = None

    async def _close(self, keep_snapshots: bool = False) -> list[int]:
        self._closed = True
        self.links.connect(())
        self.redundancy.end()
        self.fetch.cancel()
        self._close_relay()
        self.execs.close()
        left = self.ranks.close()
        self.preparation.close()
        self.recorder.close()
        self.files.close()
        self.kernels.close()
        self.gpu_memory.close()
        self.folders.held.release()
        # First, because this process may be killed at any moment.
        await asyncio.to_thread(remove_folders, f"{self.spec.key}.{self.index}", keep_snapshots)
        await asyncio.to_thread(self.ranks.settle)
        await self.files.settle(LOG_FLUSH_S)
        await asyncio.to_thread(self.recorder.settle)
        return left
