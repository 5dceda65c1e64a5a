"""The rank processes of one node: started through the launcher, watched through their status pages, and reported to the coordinator.

Only one generation runs at a time. Before we signal a rank, we mark its report as ours. ``stop`` returns only when no process of any rank
is left.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from keepstep.accelerators.confinement import confine_variables
from keepstep.accelerators.nccl_config import configures_interface
from keepstep.accelerators.vendors import NUMBERING, NVIDIA, identify_gpus, node_vendor
from keepstep.client.exposed_secrets import exposed
from keepstep.client.variables import Expansion
from keepstep.launcher.drills import inject, remove_cgroup
from keepstep.launcher.process_tree import end_orphans, send_signal
from keepstep.launcher.translation import rank_command
from keepstep.protocol import messages
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import notes
from keepstep.protocol.report import ErrorReport
from keepstep.protocol.sanitizing import cut_text
from keepstep.protocol.status_page import StatusPage
from keepstep.rank.errors import read_error
from keepstep.rank.mask import Mask
from keepstep.rank.program import parse_python
from keepstep.reasons import EventReason
from workers.agent.launcher_link import LauncherLink
from workers.agent.rank_environment import expand_for_rank, launcher_environment, node_environment, rank_environment
from workers.agent.rank_reports import Window, urgent
from workers.agent.rendezvous import RendezvousStores
from workers.agent.restore_tester import RestoreTester
from workers.agent.storage_probe import StorageProbes
from workers.agent.tcp_ports import ReservedPorts
from workers.agent.warm_launchers import WarmLauncher
from workers.agent.watched_rank import WatchedRank
from workers.agent.working_dir import saved_folder
from workers.checkpoint.storage import local_path
from workers.contract.agent_messages import LaunchOrder, MergedVerdict
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import RankReport, RankState
from workers.contract.secrets import Secrets
from workers.evidence.stacks import Evidence
from workers.logs.capture import LogPump, log_name
from workers.logs.last_words import LastWords
from workers.logs.remote import RemoteLogs
from workers.policy.verification import merge_verdicts
from workers.preparation.runtime import NODE_RUNTIME
from workers.system.processes import end_group

STOP_S = 10.0  # if the launcher has not ended its ranks by then, we kill it
LOG_FLUSH_S = 5.0  # at shutdown, for storage to accept the last output
MAX_EARLY_EXITS = 3
NOTE_CHARACTERS = 4000
MAX_VARIABLE_NOTES = 5
NOTED_LAUNCHES = 10  # whose notes each status repeats


class Ranks:
    """``mark``: see ``processes.node_mark``. ``changed`` is called after each change that the coordinator must learn at once."""

    def __init__(
        self,
        spec: GroupSpec,
        mark: str,
        index: int,
        shm: Path,
        tmp: Path,
        logs: Path,
        changed: Callable[[], None],
        interface: str | None,
        secrets: Secrets,
    ) -> None:
        self.spec, self.mark, self.index, self.shm, self.tmp, self.logs = spec, mark, index, shm, tmp, logs
        self._files = NodeFiles(shm)
        self.generation = spec.first_generation - 1
        self.order: LaunchOrder | None = None  # of that generation
        self.ready = False
        self.problem: str | None = None
        self.job_is_at_fault = False  # for ``problem``: its command is bad, or its own runtime has never imported the framework
        self.error: ErrorReport | None = None  # the exception behind ``problem``
        self._failed_stores = 0  # in a row
        self.notes: list[tuple[int, EventReason, str]] = []
        self._notes_at_launch = deque([0], maxlen=NOTED_LAUNCHES)  # their numbers
        self._reported_notes: frozenset[str] = frozenset()  # names of the ranks' notes
        self._changed = changed
        self.storage = StorageProbes(spec, index, changed)
        self._interface = interface
        self._ranks: dict[int, WatchedRank] = {}
        self.variables: dict[int, dict[str, str]] = {}  # that each rank got at its newest start, in addition to the launcher's
        self._node_variables = node_environment(os.environ)  # what the job's ``env`` builds on
        self.job_variables = Expansion(spec.env, self._node_variables).values  # as the launcher has them
        self._reported_variables: set[str] = set()
        self.mask = Mask(())
        self.use_secrets(secrets)
        self.remote_logs = None if local_path(spec.storage_url) else RemoteLogs(spec.storage_url, logs)
        self._log_pump = LogPump(
            lambda rank, text: self.notes.append((rank, EventReason.RECORD_INCOMPLETE, text)), self.mask, self.remote_logs
        )
        self._link = LauncherLink(self._on_report, self._on_launcher_exit)
        self.runtime = NODE_RUNTIME
        self.warm: WarmLauncher | None = None  # None: launchers start cold
        self._early_exits = 0  # of launchers that were never ready
        self._never_forked = True  # this launcher has no ranks to stop
        self._cold = False  # each rank starts a new interpreter
        self._drill_cgroup: Path | None = None  # of the newest oom drill
        self.drilled: str | None = None  # a drill that kills the whole agent
        self.stores = RendezvousStores(self._link.send)
        self._uses_own_store = False  # this launcher serves the generation's store
        self._killed: dict[int, asyncio.Future[list[int]]] = {}
        self.restore_tester = RestoreTester(shm)
        self.evidence = Evidence()  # of this generation
        self.separates_replicas = False  # the same
        self.master_port, self.peer_ports = ReservedPorts(), ReservedPorts()
        self.own_children: frozenset[int] | None = None  # children outside the launcher's tree; None: this process adopts no orphans

    @property
    def numbers(self) -> tuple[int, ...]:
        """The training ranks of this node in the current lineup."""
        return self.spec.ranks_on(self.index)

    def use_secrets(self, secrets: Secrets) -> None:
        """Give these secrets to the ranks that start from now on. Earlier values stay masked."""
        self.secrets = Secrets(confine_variables(secrets.values, self.spec.resources.gpus_per_node, os.environ))
        with_secrets = expand_for_rank(self.spec.env, self._node_variables, self.secrets.values).values
        self.mask.add(self.secrets.values.values(), [with_secrets[name] for name in exposed(with_secrets)])

    # the launcher

    def start_launcher(self, cwd: Path) -> None:
        """Start the launcher. ``ready`` becomes true once it has imported the framework. Raises OSError."""
        config = messages.LauncherConfig(self.spec.framework, list(self.spec.command), str(cwd), str(self.shm), list(self.secrets.values))
        asked = self.spec.resources
        config = replace(config, nodes=asked.nodes, processes_per_node=asked.processes_per_node, gpus_per_node=asked.gpus_per_node)
        self._node_variables = self.runtime.variables_inside(self._launcher_environment({}, cwd)) | {"PWD": str(cwd)}
        self.job_variables = Expansion(self.spec.env, self._node_variables).values
        env = self._launcher_environment(self.job_variables, cwd)
        self._link.start(self.runtime, config, env, None if self._early_exits else self.warm, self.spec.project or self.spec.job_id)
        self.cwd, self.launcher_variables = cwd, env
        self._never_forked = True
        self.saved = str(saved_folder(cwd))
        checkpoints, temporary = local_path(self.spec.storage_url), self.job_variables.get("TMPDIR") or str(self.tmp)
        self._folders = [str(cwd), self.saved, *([str(checkpoints)] if checkpoints else []), temporary, str(self.shm)]

    async def kill_launcher(self) -> None:
        """Kill the launcher and its ranks. The agent starts a new one."""
        if self._link.process is not None:
            await self._link.kill(STOP_S)

    def _launcher_environment(self, of_job: dict[str, str], cwd: Path) -> dict[str, str]:
        nccl_file = configures_interface({**os.environ, **of_job}, cwd, in_container=bool(self.runtime.prefix))
        spec = replace(self.spec, env=of_job)
        return launcher_environment(os.environ, spec, self.mark, self._interface, str(self.tmp), self.runtime, nccl_file)

    def _on_report(self, report: messages.Report) -> None:
        match report:
            case messages.Ready():
                self._on_ready(report)
            case messages.Forked(rank, generation, pid):
                self._on_forked(rank, generation, pid)
            case messages.Exited(rank, pid, at, code):
                self._on_exited(rank, pid, at, code)
            case messages.Crashed():
                self._give_up("its launcher crashed", self._take_error())
            case messages.StoreOpened(generation, 0):
                self.stores.ended(generation)
                self._count_failed_store()
            case messages.StoreEnded(generation):
                self.stores.ended(generation)
                self._restart_without_store()
            case messages.StoreOpened(generation, port):
                self._failed_stores = 0
                self.stores.listens(generation, port)
            case messages.Killed(generation, stuck):
                if (future := self._killed.pop(generation, None)) is not None and not future.done():
                    future.set_result(stuck)

    def _take_error(self) -> ErrorReport | None:
        error = read_error(self._files.launcher_error())
        with contextlib.suppress(OSError):
            self._files.launcher_error().unlink()
        return error

    def _count_failed_store(self) -> None:
        """Give up after a crash, or after MAX_EARLY_EXITS. Running ranks go on, because only their restart needs that store."""
        error = self._take_error()
        self._failed_stores += 1
        if not self.living and (self._failed_stores >= MAX_EARLY_EXITS or (error and error.is_internal)):
            self._give_up("its rendezvous store exited at its start", error)

    def _give_up(self, problem: str, error: ErrorReport | None) -> None:
        self.error = error and self.mask.message(error)
        self.ready, self.problem = False, f"{problem}: {self.error.summary}" if self.error else problem
        self._changed()

    def _on_launcher_exit(self, code: int) -> None:
        """Report all ranks as ended, because they die with the launcher. The agent starts a new one."""
        self._count_early_exit(code)
        self.ready = False
        self._end_leftovers()
        for number, rank in self._ranks.items():
            if rank.report.ended_at is None:
                rank.report = replace(rank.report, launcher_lost=not rank.report.signaled_by_us)
                self._on_exited(number, rank.report.pid or 0, time.time(), -signal.SIGKILL)
        self.stores.clear()
        for future in self._killed.values():
            future.cancel()
        self._killed.clear()
        self._changed()

    def _count_early_exit(self, code: int) -> None:
        """Give up after MAX_EARLY_EXITS: a launcher that never gets ready has a broken environment or framework."""
        self._early_exits = 0 if self.ready else self._early_exits + 1
        if self._early_exits >= MAX_EARLY_EXITS and self.problem is None:
            output = self._files.launcher_output().read_text(errors="replace").strip()[-500:]
            self.problem = (
                f"its launcher exited {self._early_exits} times before it was ready, at last with {code}: {output or 'no output'}"
            )

    @property
    def launcher_lives(self) -> bool:
        return self._link.is_open

    @property
    def launcher_pid(self) -> int | None:
        """Return the pid of the newest launcher."""
        return self._link.process.pid if self._link.process is not None else None

    @property
    def _runs_python(self) -> bool:
        return parse_python(rank_command(self.spec.framework, self.spec.command), self.runtime.python) is not None

    def _on_ready(self, report: messages.Ready) -> None:
        problem, cold = report.problem, report.cold
        self.ready, self.problem = problem is None, problem
        lacks_framework = problem is not None and self.spec.runtime is not None and self.spec.first_generation == 0
        self.job_is_at_fault = report.bad_command or lacks_framework
        for library, reason in report.left_to_ranks.items() if self.index == 0 else ():
            self.notes.append((0, EventReason.COLD_START, f"each start of the ranks has to import {library} again: {reason}"))
        if self.ready and self._link.not_warm is not None:
            text = f"a node had to import {self.spec.framework} for this job, which takes seconds: {self._link.not_warm}"
            self.notes.append((0, EventReason.COLD_START, text))
        if self.warm is not None and not self._runs_python:
            cold = "the command does not run a script with the runtime's own `python`"
        if cold is not None and not self._cold and self.index == 0:
            text = f"each start of the ranks has to repeat the script's imports, because they need a new interpreter: {cold}"
            self.notes.append((0, EventReason.COLD_START, text))
        self._cold = cold is not None
        self._changed()

    def _on_forked(self, rank: int, generation: int, pid: int) -> None:
        current = self._ranks.get(rank)
        if current is not None and current.report.generation == generation:
            current.report = replace(current.report, pid=pid)
            self._restart_without_store()
            self._changed()

    def _restart_without_store(self) -> None:
        """Kill one rank if the store exits before all ranks have joined, so that all restart. Otherwise they would wait for ``start_s``."""
        if not self._uses_own_store or self.generation in self.stores:
            return
        for number, pid in self.pids().items():
            report = self._ranks[number].report
            if report.first_step_at is None and not report.signaled_by_us:
                self._uses_own_store = False
                self.notes.append(
                    (
                        number,
                        EventReason.COMPONENT_RESTARTED,
                        f"the rendezvous store of generation {self.generation} exited; its ranks restart",
                    )
                )
                send_signal(pid, signal.SIGKILL)
                return

    def _on_exited(self, rank: int, pid: int, at: float, code: int) -> None:
        current = self._ranks.get(rank)
        if current is None or (current.report.pid not in (None, pid)):
            return
        current.record_exit(at, code, self._log_pump.drain(rank))
        if code > 0 and not current.report.signaled_by_us:
            self.storage.writing.start(for_verdict=True)
        self._read_notes()  # status pages are read only while ranks run
        remove_cgroup(self._drill_cgroup)
        self._changed()

    # generations

    def launch(self, order: LaunchOrder, staged: str | None) -> None:
        """Start the ranks of a generation. Their pids follow later. Raises ConnectionError if the launcher has exited."""
        position = self.spec.positions[self.index]
        self.generation, self._uses_own_store, self._never_forked = order.generation, order.agent_store and position == 0, False
        self._notes_at_launch.append(len(self.notes))
        recent = {number: rank.window.recent for number, rank in self._ranks.items()}
        self.order, self.evidence, self._ranks = order, Evidence(), {}
        self.separates_replicas = False
        self._files.separate_replicas().unlink(missing_ok=True)
        if order.restore.separates_replicas:
            self.separate_replicas()
        for number in self.spec.processes_on(self.index):
            self._start(number, order, staged, recent_times=recent.get(number))

    def restart(self, number: int, restarts: int) -> None:
        """Replace the process of a serving rank that has restarted ``restarts`` times. If it still runs, kill it: the next call finds it
        ended, so two never run at once."""
        rank = self._ranks[number]
        if rank.report.restarts != restarts:
            return
        if rank.report.ended_at is not None:
            self._start(number, rank.order, None, restarts=restarts + 1)
        elif rank.report.pid is not None:
            send_signal(rank.report.pid, signal.SIGKILL)

    def _start(self, number: int, order: LaunchOrder, staged: str | None, **known: Any) -> None:
        """``known``: fields of the rank's first report."""
        position, local_rank = divmod(number, self.spec.resources.processes_per_node)
        place = self.spec.nodes[position]
        for file_of in (self._files.error, self._files.status_page, self._files.protection, self._files.first_update):
            file_of(number).unlink(missing_ok=True)
        report = RankReport(number, self.index, place.node_id, local_rank, order.generation, None, RankState.LAUNCHED, **known)
        report = replace(report, started_at=time.time(), node_name=place.name, role=self.spec.role_of(number))
        if local_rank == 0 and self.spec.resources.gpus_per_node:  # as Ray assigned them, whatever the job's `env` claims
            report = replace(report, node_gpus=identify_gpus(node_vendor() or NVIDIA, {**NUMBERING, **os.environ}))
        last_words = LastWords(has_gpus=bool(self.spec.resources.gpus_per_node))
        self._ranks[number] = WatchedRank(report, order, Window(report.recent_times), self.shm, self._folders, last_words)
        log = self._log_pump.open(number, self.logs / log_name(self.spec.attempt, order.generation, number), last_words)
        spec = replace(self.spec, env=self.job_variables)
        env = {**self.secrets.values, **rank_environment(spec, position, local_rank, order, str(self.shm), self.saved, staged)}
        own = self._expand_own_variables(number, env)
        env |= own
        self._cold |= bool(own)
        self.variables[number] = env
        start = messages.StartRank(number, order.generation, env, list(self.secrets.values), exposed(spec.env | own))
        try:
            self._link.send(replace(start, arguments=list(order.arguments), cold=bool(own)), (log,))
        finally:
            os.close(log)

    def _expand_own_variables(self, number: int, of_rank: dict[str, str]) -> dict[str, str]:
        """Return the part of the job's ``env`` that has other values in this rank than in the launcher."""
        expansion = expand_for_rank(self.spec.env, self._node_variables, of_rank)
        own = {name: value for name, value in expansion.values.items() if value != self.job_variables[name]}
        found = [(EventReason.VARIABLE_IGNORED, text) for text in expansion.problems.values()][:MAX_VARIABLE_NOTES]
        if own:
            text = f"env.{min(own)} uses a secret or a variable of the rank, so each rank starts a new interpreter"
            found.append((EventReason.COLD_START, f"{text}; to start faster, read that in your script instead"))
        for reason, text in found:
            if text not in self._reported_variables:
                self._reported_variables.add(text)
                self.notes.append((number, reason, text))
        return confine_variables(own, self.spec.resources.gpus_per_node, os.environ)

    async def stop(self, generation: int) -> list[int]:
        """Kill every process of every rank. Returns the pids that did not end, because they are stuck in the kernel."""
        self.restore_tester.end()
        for rank in self._ranks.values():
            if rank.report.ended_at is None:
                rank.report = replace(rank.report, signaled_by_us=True)
        if not self.launcher_lives or self._never_forked:
            return []  # a launcher that is still importing would take seconds to answer
        if generation not in self._killed:
            self._killed[generation] = asyncio.get_running_loop().create_future()
            self._link.send(messages.Kill(generation))
        try:
            stuck = await asyncio.wait_for(asyncio.shield(self._killed[generation]), STOP_S)
        except TimeoutError:
            return await self._link.kill(STOP_S)
        except asyncio.CancelledError:  # the launcher exited, and its ranks with it
            return []
        if not stuck:  # all exits have been reported by now; the rest belongs to a launch that failed half-way
            for number, rank in self._ranks.items():
                if rank.report.ended_at is None:
                    self._on_exited(number, rank.report.pid or 0, time.time(), -signal.SIGKILL)
        for number in self._ranks:
            self._log_pump.close(number)
        self.stores.ended(generation)
        return stuck

    def terminate(self) -> None:
        """Send SIGTERM to each training rank, once. ``keepstep.launcher.termination`` decides which of its processes get it."""
        living = [rank for rank in self._training if rank.report.ended_at is None]
        if all(rank.report.signaled_by_us for rank in living):
            return
        for rank in living:
            rank.report = replace(rank.report, signaled_by_us=True)
        with contextlib.suppress(ConnectionError):  # the launcher has exited, and its ranks with it
            self._link.send(messages.Terminate(spared=[n for n, rank in self._ranks.items() if rank.report.serves]))

    def drill(self, fault: str, number: int) -> str:
        """Inject a fault into a rank. Raises ValueError if the rank is not running or the fault cannot work."""
        rank = self._ranks.get(number)
        pid = rank.report.pid if rank is not None and rank.report.ended_at is None else None
        if rank is None or pid is None:
            raise ValueError(f"rank {number} is not running")
        if fault == "hang" and rank.report.serves:
            raise ValueError(f"rank {number} serves from other threads than the one that this drill blocks; use the drill stop")
        previous = rank.report
        rank.report = replace(previous, drill=fault)  # set before the rank's end can be reported
        python = self._runs_python and not self._cold
        try:
            description, cgroup = inject(
                fault, pid, python, hang_is_detected=previous.reports_steps or previous.counted or self.spec.timeouts.silence_s is not None
            )
        except (ValueError, OSError):
            rank.report = previous
            raise
        self._drill_cgroup = cgroup or self._drill_cgroup
        return f"rank {number}: {description}"

    # observation

    @property
    def _training(self) -> list[WatchedRank]:
        return [rank for rank in self._ranks.values() if not rank.report.serves]

    @property
    def living(self) -> bool:
        return any(r.report.ended_at is None for r in self._ranks.values())

    @property
    def all_training(self) -> bool:
        """Return whether every training rank is running and has finished a new step."""
        return all(r.report.new_step_at is not None and r.report.ended_at is None for r in self._training)

    @property
    def all_succeeded(self) -> bool:
        """Return whether this node has training ranks, and all have exited with code 0."""
        return bool(self._training) and all(r.report.exit_code == 0 for r in self._training)

    def reports(self) -> tuple[RankReport, ...]:
        if self.drilled is not None:
            return tuple(replace(r.report, drill=self.drilled) for r in self._ranks.values())
        return tuple(r.report for r in self._ranks.values())

    def verdict(self) -> MergedVerdict | None:
        return merge_verdicts([rank.verdict for rank in self._training if rank.verdict])

    def metrics(self) -> dict[str, float]:
        """Return the newest metrics of the job's last and first rank, if they run here."""
        metrics: dict[str, float] = {}
        for rank in map(self._ranks.get, (self.spec.world_size - 1, 0)):
            with contextlib.suppress(ValueError):
                metrics |= rank.board.read().metrics if rank is not None and rank.board is not None else {}
        return metrics

    def finished_step(self) -> int:
        """Return the newest step that a rank has finished. Any thread may call it."""
        return max((board.step for rank in list(self._ranks.values()) if (board := rank.board)), default=0)

    def pids(self) -> dict[int, int]:
        """Return the process of each running rank."""
        return {n: r.report.pid for n, r in self._ranks.items() if r.report.ended_at is None and r.report.pid is not None}

    def ports(self) -> dict[int, int]:
        """Return the rank behind each port of this node, if the strategy gives ranks their own."""
        return {int(r.order.peers[number].rpartition(":")[2]): number for number, r in self._ranks.items() if r.order.peers}

    def silent(self) -> dict[int, float]:
        """Return the seconds since each rank last reported a step or phase."""
        return {number: rank.signs.silent_s for number, rank in self._ranks.items()}

    def excuse_silence(self) -> None:
        """Count the ranks' silence from now on, because they had to wait for us."""
        for rank in self._ranks.values():
            rank.signs.shown_at = time.monotonic()

    def idle(self) -> dict[int, float]:
        """Return the seconds since each rank last showed any progress."""
        return {number: rank.signs.idle_s for number, rank in self._ranks.items()}

    def quiet(self) -> dict[int, float]:
        """Return the seconds since each running rank last printed or used the CPU; empty unless the job sets ``silence_s``."""
        living = {n: r for n, r in self._ranks.items() if r.report.ended_at is None}
        return {n: r.signs.quiet_s for n, r in living.items()} if self.spec.timeouts.silence_s is not None else {}

    def read_boards(self, only_urgent: bool = False) -> None:
        """Update the reports from the status pages. Calls ``changed`` if something is urgent."""
        read = WatchedRank.follow if only_urgent else WatchedRank.read_board
        previous = [(urgent(r.report), r.verdict) for r in self._ranks.values()]
        for number, rank in self._ranks.items():
            if rank.report.ended_at is None:
                read(rank)
                if rank.report.pid is not None:
                    rank.signs.sample(rank.report.pid, self._log_pump.progress(number), self.spec.timeouts.silence_s is not None)
        if self._read_notes() or previous != [(urgent(r.report), r.verdict) for r in self._ranks.values()]:
            self._changed()

    def list_recent_notes(self) -> tuple[tuple[tuple[int, EventReason, str], ...], int]:
        """Return the notes for a status, and how many it leaves out. Rules ask whether snapshots were ever degraded, so those stay."""
        first = self._notes_at_launch[0]
        lasting = dict.fromkeys(note for note in self.notes[:first] if note[1] == EventReason.SNAPSHOTS_DEGRADED)
        return (*lasting, *self.notes[first:]), first - len(lasting)

    def _read_notes(self) -> bool:
        """Collect the notes of the ranks. Returns whether there are new ones."""
        new_notes = notes(self.shm, self._reported_notes)
        self._reported_notes |= new_notes.keys()
        self.notes += [(rank, reason, cut_text(self.mask.text(text), NOTE_CHARACTERS)) for rank, reason, text in new_notes.values()]
        for number, problem in ((number, rank.problem) for number, rank in self._ranks.items() if rank.problem):
            text = f"values of rank {number} were left out, because {problem}. Report steps and metrics only with `run.step`"
            if (note := (number, EventReason.RECORD_INCOMPLETE, text)) not in self.notes:
                self.notes.append(note)
        return bool(new_notes)

    @property
    def printed_bytes(self) -> int:
        """The output of all earlier generations."""
        return self._log_pump.closed_bytes

    def list_status_pages(self) -> list[Path]:
        """Return the files of the running ranks' status pages."""
        return [self._files.status_page(number) for number in self.pids() if self._ranks[number].board]

    def link_status_pages(self) -> None:
        for number in self.pids():
            self._ranks[number].link_status_page()

    def training_board(self, number: int) -> StatusPage | None:
        """Return the status page of a rank that is running and has reported a step."""
        rank = self._ranks.get(number)
        return rank.board if rank and rank.report.step and not rank.report.counted and rank.report.ended_at is None else None

    def request_checkpoint(self, step: int) -> None:
        for rank in self._ranks.values():
            if rank.board is not None:
                rank.board.checkpoint_request = step

    def separate_replicas(self) -> None:
        with contextlib.suppress(FileExistsError):
            self._files.separate_replicas().touch(exist_ok=False)  # so that it follows no link
        self.separates_replicas = True
        self._changed()

    def request_pause(self, step: int) -> None:
        for rank in self._ranks.values():
            if rank.board is not None:
                rank.board.pause_request = min(step, self.spec.stop_at or step)

    def close(self) -> list[int]:
        """End the launcher and everything below it. Returns the pids that did not end."""
        self.restore_tester.end()
        self.storage.close()
        self._link.close()
        left = self._end_leftovers()
        remove_cgroup(self._drill_cgroup)
        self.master_port.free()
        self.peer_ports.free()
        self.stores.clear()
        for number in self._ranks:
            self._log_pump.close(number)
        return left

    def _end_leftovers(self) -> list[int]:
        """End what a launcher has left behind. Returns the pids that did not end."""
        left = end_group(f"{self.spec.key}.{self.index}")
        if self.own_children is not None:
            end_orphans(self.own_children)
        return left

    def settle(self) -> None:
        """After ``close``, wait until storage has the last output, at most LOG_FLUSH_S seconds."""
        self._log_pump.settle(LOG_FLUSH_S)
