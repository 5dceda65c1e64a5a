"""The rank processes of one node.

We start them through the launcher, watch their status pages, and report them to the coordinator.
Only one generation runs at a time. Before we signal a rank, we mark its report as ours. ``stop``
returns only when no process of any rank is left.

``number`` is always a rank's number in the job. A *serving* rank, such as a parameter server, works
for the training ranks, and has no steps. A *drill* is a real fault that a user injects on purpose.
"""

import asyncio
import contextlib
import os
import signal
import time
from dataclasses import replace
from pathlib import Path

from keepstep.launcher.drills import inject_fault, remove_cgroup
from keepstep.protocol.notes import read_notes
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import StepTimes
from keepstep.protocol.sanitizing import cut_text, quote_job_text
from keepstep.system.accelerators.vendors import NUMBERING, NVIDIA, detect_vendor, identify_gpus
from keepstep.system.process_tree import send_signal
from workers.agent.node_context import NodeContext
from workers.agent.ranks.job_environment import JobEnvironment
from workers.agent.ranks.launcher_client import LauncherClient
from workers.agent.ranks.rank_reports import StepTimeWindow, urgent_fields
from workers.agent.ranks.watched_rank import WatchedRank
from workers.contract.agent_messages import LaunchOrder, MergedVerdict
from workers.contract.messages import RankReport, RankState
from workers.evidence.stacks import StackCollector
from workers.logs.capture import LogPump, log_name
from workers.logs.object_store import RemoteLogs
from workers.logs.parsing import FatalLineBuffer
from workers.policy.integrity.verification import merge_verdicts
from workers.preparation.working_dir import saved_folder
from workers.storage.folders import local_path
from workers.system.job_limits import read_reached_limit
from workers.system.network import ReservedPorts

LOG_FLUSH_S = 5.0  # at shutdown, for storage to accept the last output
NOTE_CHARACTERS = 4000


def open_ranks(
    context: NodeContext, environment: JobEnvironment, launcher: LauncherClient
) -> RankProcesses:
    """Start the threads that capture the ranks' output, and listen to the launcher."""

    def note_lost_output(rank: int, text: str) -> None:
        context.notes.add(rank, EventReason.NOTICE, text)

    remote_logs = None
    if not context.storage.is_local:
        remote_logs = RemoteLogs(context.spec.storage_url, context.home)
    log_pump = LogPump(note_lost_output, context.mask, remote_logs)
    ranks = RankProcesses(context, environment, launcher, log_pump, remote_logs)
    launcher.report_to(ranks)
    return ranks


class RankProcesses:
    """Starts, watches and stops the ranks of a node's newest generation."""

    def __init__(
        self,
        context: NodeContext,
        environment: JobEnvironment,
        launcher: LauncherClient,
        log_pump: LogPump,
        remote_logs: RemoteLogs | None,
    ) -> None:
        self._context = context
        self._environment = environment
        self._launcher = launcher
        self._log_pump = log_pump
        self.remote_logs = remote_logs
        self.master_port = ReservedPorts()
        self.peer_ports = ReservedPorts()
        self._reported_notes: frozenset[str] = frozenset()  # names of the ranks' notes
        self._drill_cgroup: Path | None = None  # of the newest oom drill
        self._is_agent_drill = False

        # Each launch replaces these
        self.generation = context.spec.first_generation - 1
        self.order: LaunchOrder | None = None
        self.launched_at = time.monotonic()
        self.evidence = StackCollector()
        self._ranks: dict[int, WatchedRank] = {}
        self._uses_own_store = False  # our launcher serves the generation's store

    # start and stop

    def launch(self, order: LaunchOrder, staged: str | None) -> None:
        """Start the ranks of a generation. The launcher reports their pids later.

        ``staged`` names the checkpoint in shared memory that they restore, if any. Raises
        ConnectionError if the launcher has exited.
        """
        context = self._context
        position = context.spec.positions[context.index]
        # New ranks report the step times of the last generation until they have enough of their
        # own.
        recent_times = {number: rank.window.recent for number, rank in self._ranks.items()}
        self.generation = order.generation
        self.order = order
        self.launched_at = time.monotonic()
        self.evidence = StackCollector()
        exit_codes = {number: rank.training_exit_code for number, rank in self._ranks.items()}
        self._ranks = {}
        # Either rank 0 serves the rendezvous store, or the launcher on the job's first node does.
        self._uses_own_store = order.agent_store and position == 0

        self._launcher.expect_ranks()
        context.notes.mark_launch()
        for number in context.all_ranks:
            self._start_rank(number, order, staged, recent_times.get(number))
            self._ranks[number].training_exit_code = exit_codes.get(number, 0)

    def _start_rank(
        self, number: int, order: LaunchOrder, staged: str | None, recent_times: StepTimes | None
    ) -> None:
        """Start the process of rank ``number``.

        ``staged`` names the checkpoint in shared memory that it restores, if any.
        """
        context = self._context
        files = context.shm_files
        # Remove what the rank's previous process has reported, or it would count for the new one.
        for path_for_rank in (files.error, files.status_page, files.protection, files.last_program):
            path_for_rank(number).unlink(missing_ok=True)
        report = replace(
            self._make_first_report(number, order.generation), recent_times=recent_times
        )
        # This keeps the lines of output with which a library may end the rank.
        last_words = FatalLineBuffer(has_gpus=bool(context.spec.resources.gpus_per_node))
        window = StepTimeWindow(report.recent_times)
        folders = self._list_written_folders()
        self._ranks[number] = WatchedRank(report, order, window, context.shm, folders, last_words)
        log_file = context.home / log_name(context.spec.attempt, order.generation, number)
        shown_on = context.caller.list_outputs(report.local_rank) if context.caller else ()
        pipes = [self._log_pump.open(number, log_file, last_words, *shown_on[:1])]
        pipes += [self._log_pump.add_pipe(number, stream) for stream in shown_on[1:]]
        start = self._environment.prepare_rank(number, order, staged)
        try:
            self._launcher.start_rank(start, tuple(pipes))
        finally:
            for pipe in pipes:
                os.close(pipe)  # the launcher gets its own copy

    def _make_first_report(self, number: int, generation: int) -> RankReport:
        """Return the report of a rank that is being launched, and has no process yet."""
        spec = self._context.spec
        position, local_rank = divmod(number, spec.resources.processes_per_node)
        place = spec.nodes[position]
        report = RankReport(
            number,
            self._context.index,
            place.node_id,
            local_rank,
            generation,
            pid=None,
            state=RankState.LAUNCHED,
            started_at=time.time(),
            node_name=place.name,
            role=spec.role_of(number),
        )
        if local_rank == 0 and spec.resources.gpus_per_node:
            # A node's first rank lists the GPUs that Ray assigned, whatever the job's `env` claims.
            # So we read the agent's own variables. NUMBERING adds defaults that declare the GPUs to
            # be numbered as in the health probe. Otherwise only UUIDs would be listed.
            gpus = identify_gpus(detect_vendor() or NVIDIA, {**NUMBERING, **os.environ})
            report = replace(report, node_gpus=gpus)
        return report

    def _list_written_folders(self) -> list[str]:
        """Return the folders in which a rank may find its disk full."""
        cwd = self._launcher.cwd
        checkpoints = local_path(self._context.spec.storage_url)
        temporary = self._environment.job_variables.get("TMPDIR") or self._context.tmp
        folders = (
            cwd,
            saved_folder(self._context.home / "work"),
            checkpoints,
            temporary,
            self._context.shm,
        )
        return [str(folder) for folder in folders if folder is not None]

    async def stop(self, generation: int) -> list[int]:
        """Kill every process of every rank. Return the pids that are stuck in the kernel."""
        # Mark the ranks first, so that their exits do not count as failures.
        for rank in self._ranks.values():
            if rank.report.ended_at is None:
                rank.report = replace(rank.report, signaled_by_us=True)
        if not self._launcher.may_have_ranks:
            return []  # a launcher that is still importing would take seconds to answer
        try:
            stuck = await self._launcher.kill_ranks(generation)
        except TimeoutError:  # the launcher hangs, so kill it, and its ranks with it
            return await self._launcher.kill()
        except asyncio.CancelledError:  # the launcher exited, and its ranks with it
            return []
        # The launcher has reported all exits by now. Other ranks are stuck, or never got a process
        # because their launch failed halfway.
        for rank in self._ranks.values():
            if rank.report.ended_at is None:
                self._record_kill(rank.report)
        for number in self._ranks:
            self._log_pump.close(number)
        # Forget the generation's rendezvous store, and free its ports.
        self._launcher.stores.mark_ended(generation)
        return stuck

    def terminate(self) -> None:
        """Send SIGTERM to each training rank, once.

        ``keepstep.launcher.termination`` decides which of its processes get it.
        """
        living = [rank for rank in self._training_ranks if rank.report.ended_at is None]
        if all(rank.report.signaled_by_us for rank in living):
            return
        for rank in living:
            rank.report = replace(rank.report, signaled_by_us=True)
        serving = [number for number, rank in self._ranks.items() if rank.report.serves]
        self._launcher.terminate_ranks(spared=serving)

    # reports of the launcher

    def on_forked(self, number: int, generation: int, pid: int) -> None:
        """Record the pid of a rank that the launcher has started."""
        rank = self._ranks.get(number)
        if rank is not None and rank.report.generation == generation:
            rank.report = replace(rank.report, pid=pid)
            self.restart_if_store_is_gone()  # the store may have exited before this rank had a pid
            self._context.notify_change()

    def on_exited(self, number: int, pid: int, at: float, code: int) -> None:
        """Record the end of a rank. ``code`` is negative if a signal ended it."""
        rank = self._ranks.get(number)
        if rank is None or rank.report.pid not in (None, pid):  # it was an earlier process
            return
        rank.record_exit(at, code, self._log_pump.drain(number))
        # The rank failed on its own. Probe the storage, because an outage may be the cause.
        # ``for_verdict`` makes the coordinator wait for the result before it blames the rank.
        if rank.report.exit_code and not rank.report.signaled_by_us:
            self._context.storage.writing.start(for_verdict=True)
        # Collect the rank's last notes now, because we poll for notes only while ranks run.
        self._read_notes()
        remove_cgroup(self._drill_cgroup)  # an out-of-memory drill may have left one
        self._context.notify_change()

    def on_launcher_lost(self) -> None:
        """Report all ranks as ended, because they die with the launcher."""
        for rank in self._ranks.values():
            if rank.report.ended_at is None:
                rank.report = replace(rank.report, launcher_lost=not rank.report.signaled_by_us)
                self._record_kill(rank.report)

    def _record_kill(self, report: RankReport) -> None:
        """Record an end that the launcher will never report."""
        self.on_exited(report.rank, report.pid or 0, time.time(), -signal.SIGKILL)

    def restart_if_store_is_gone(self) -> None:
        """Kill one rank if the rendezvous store has exited before that rank's first step.

        The coordinator then restarts all ranks. Otherwise they would wait for the store until the
        job's ``timeouts.start_s``.
        """
        if not self._uses_own_store or self.generation in self._launcher.stores:
            return
        text = "the store where the ranks meet has exited, so they restart"
        for number, pid in self.pids().items():
            report = self._ranks[number].report
            if report.first_step_at is None and not report.signaled_by_us:
                self._uses_own_store = False  # so that we kill only one
                self._context.notes.add(number, EventReason.NOTICE, text)
                send_signal(pid, signal.SIGKILL)
                return

    # drills

    def mark_agent_drill(self) -> None:
        """Show in all reports that a drill is about to kill the whole agent."""
        self._is_agent_drill = True
        self._context.notify_change()

    def drill(self, fault: str, number: int) -> str:
        """Inject a fault into a rank.

        Raises ValueError if the rank is not running or the fault cannot work.
        """
        rank = self._ranks.get(number)
        pid = rank.report.pid if rank is not None and rank.report.ended_at is None else None
        if rank is None or pid is None:
            raise ValueError(f"rank {number} is not running")
        if fault == "hang" and rank.report.serves:
            raise ValueError(
                f"rank {number} serves from other threads than the one that this drill blocks; "
                "use the drill stop"
            )
        previous = rank.report
        rank.report = replace(previous, drill=fault)  # set before the rank's end can be reported
        runs_python = self._launcher.runs_script_in_fork
        limits_silence = self._context.spec.timeouts.silence_s is not None
        # KeepStep notices a hang only if it sees the rank's steps, or if the job limits its
        # silence. ``counted`` means that KeepStep counts the steps of a script that reports none.
        hang_is_detected = previous.reports_steps or previous.counted or limits_silence
        try:
            description, cgroup = inject_fault(
                fault, pid, runs_python, hang_is_detected=hang_is_detected
            )
        except ValueError, OSError:
            rank.report = previous
            raise
        self._drill_cgroup = cgroup or self._drill_cgroup
        return f"rank {number}: {description}"

    # observation

    @property
    def _training_ranks(self) -> list[WatchedRank]:
        return [rank for rank in self._ranks.values() if not rank.report.serves]

    @property
    def living(self) -> bool:
        return any(rank.report.ended_at is None for rank in self._ranks.values())

    @property
    def all_training(self) -> bool:
        """Return whether every training rank is running and has finished a new step."""
        return all(
            rank.report.new_step_at is not None and rank.report.ended_at is None
            for rank in self._training_ranks
        )

    @property
    def all_succeeded(self) -> bool:
        """Return whether this node has training ranks, and all have exited with code 0."""
        return bool(self._training_ranks) and all(
            rank.report.exit_code == 0 for rank in self._training_ranks
        )

    def reports(self) -> tuple[RankReport, ...]:
        reports = (rank.report for rank in self._ranks.values())
        if self._is_agent_drill:
            return tuple(replace(report, drill="agent") for report in reports)
        return tuple(reports)

    def verdict(self) -> MergedVerdict | None:
        """Return whether the ranks resumed correctly; None if none of them has checked that."""
        return merge_verdicts([rank.verdict for rank in self._training_ranks if rank.verdict])

    def metrics(self) -> dict[str, float]:
        """Return the newest metrics of the job's last and first rank, if they run here."""
        metrics: dict[str, float] = {}
        # In a pipeline, only the last rank knows the loss. If both report a name, rank 0 wins.
        for number in (self._context.spec.world_size - 1, 0):
            rank = self._ranks.get(number)
            if rank is not None and rank.status_page is not None:
                # Skip a status page that holds an impossible value.
                with contextlib.suppress(ValueError):
                    metrics |= rank.status_page.read().metrics
        return metrics

    def finished_step(self) -> int:
        """Return the newest step that a rank has finished. Any thread may call it."""
        pages = [rank.status_page for rank in list(self._ranks.values())]
        return max((page.step for page in pages if page), default=0)

    def pids(self) -> dict[int, int]:
        """Return the process of each running rank."""
        return {
            number: rank.report.pid
            for number, rank in self._ranks.items()
            if rank.report.ended_at is None and rank.report.pid is not None
        }

    def ports(self) -> dict[int, int]:
        """Return the rank behind each port of this node, if the strategy gives ranks their own."""
        rank_by_port = {}
        for number, rank in self._ranks.items():
            if rank.order.peers:
                _host, _, port = rank.order.peers[number].rpartition(":")
                rank_by_port[int(port)] = number
        return rank_by_port

    def seconds_since_report(self) -> dict[int, float]:
        """Return the seconds since each rank last reported a step or phase."""
        return {number: rank.liveness.silent_s for number, rank in self._ranks.items()}

    def excuse_silence(self) -> None:
        """Count the ranks' silence from now on, because they had to wait for us.

        Any thread may call it.
        """
        for rank in list(self._ranks.values()):
            rank.liveness.reported_at = time.monotonic()

    def seconds_since_progress(self) -> dict[int, float]:
        """Return the seconds since each rank last showed any progress."""
        return {number: rank.liveness.idle_s for number, rank in self._ranks.items()}

    def seconds_since_activity(self) -> dict[int, float]:
        """Return the seconds since each running rank last printed or used the CPU.

        The result is empty unless the job sets ``silence_s``.
        """
        if self._context.spec.timeouts.silence_s is None:
            return {}
        return {
            number: rank.liveness.quiet_s
            for number, rank in self._ranks.items()
            if rank.report.ended_at is None
        }

    def read_status_pages(self) -> None:
        """Update the reports from the status pages. Urgent changes wake the coordinator."""
        limits_silence = self._context.spec.timeouts.silence_s is not None
        previous = self._list_urgent_values()
        for number, rank in self._ranks.items():
            if rank.report.ended_at is not None:
                continue
            rank.read_status_page()
            if rank.report.pid is not None:
                # Output and use of the CPU can also show that a rank is alive.
                rank.liveness.sample(
                    rank.report.pid, self._log_pump.progress(number), limits_silence
                )
        if self._log_pump.lacked_space:  # the probe reports a full storage until it has room again
            self._log_pump.lacked_space = False
            self._context.storage.writing.start()
        if self._read_notes() or previous != self._list_urgent_values():
            self._context.notify_change()

    def _list_urgent_values(self) -> list[object]:
        return [(urgent_fields(rank.report), rank.verdict) for rank in self._ranks.values()]

    def _read_notes(self) -> bool:
        """Collect the notes that ranks leave in shared memory, which become events of the job.

        Returns whether there are new ones. Also add a note for each invalid status page, and one
        if the job has reached its limit of processes.
        """
        new_notes = read_notes(self._context.shm, self._reported_notes)
        self._reported_notes |= new_notes.keys()
        for number, reason, text in new_notes.values():
            masked = self._context.mask.text(text)
            self._context.notes.add(
                number, reason, quote_job_text(cut_text(masked, NOTE_CHARACTERS))
            )
        for number, rank in self._ranks.items():
            if rank.problem:
                text = f"values of rank {number} were left out, because {rank.problem}. "
                text += "Report steps and metrics only with `run.step`"
                self._context.notes.add_once(number, EventReason.NOTICE, text)
        if limit := read_reached_limit(self._context.mark):
            self._context.notes.add_once(
                min(self._ranks, default=0),
                EventReason.NOTICE,
                f"the job has reached its limit of {limit} processes and threads on a node, so "
                "it could not start more. Look for code that starts them without end, or use "
                "fewer loader workers and a lower OMP_NUM_THREADS",
            )
        return bool(new_notes)

    @property
    def printed_bytes(self) -> int:
        """The number of bytes that the ranks of all earlier generations have printed."""
        return self._log_pump.closed_bytes

    @property
    def is_showing_output(self) -> bool:
        """Whether a stream of `keepstep launch`, such as a pager, has yet to take some output."""
        return self._log_pump.is_showing

    def list_status_pages(self) -> list[Path]:
        """Return the files of the running ranks' status pages."""
        return [
            self._context.shm_files.status_page(number)
            for number in self.pids()
            if self._ranks[number].status_page
        ]

    # requests to running ranks

    def request_checkpoint(self, step: int) -> None:
        for rank in self._ranks.values():
            if rank.status_page is not None:
                rank.status_page.checkpoint_request = step

    def request_pause(self, step: int) -> None:
        """Ask the ranks to pause at ``step``."""
        for rank in self._ranks.values():
            if rank.status_page is not None:
                rank.status_page.pause_request = step

    # shutdown

    def close(self) -> None:
        """Free what the ranks have used. The caller has closed the launcher, which ends them."""
        remove_cgroup(self._drill_cgroup)
        self.master_port.free()
        self.peer_ports.free()
        self._launcher.stores.clear()
        for number in self._ranks:
            self._log_pump.close(number)

    def settle(self) -> None:
        """After ``close``, wait until storage has the last output, at most LOG_FLUSH_S seconds."""
        self._log_pump.settle(LOG_FLUSH_S)
