"""Follows the job of a launch: tells the user what happens, and stops it in time."""

import math
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from api.cli.launch.allocation import Allocation, SlurmJob, find_slurm_job
from api.cli.launch.node import LaunchNode
from api.cli.launch.peers import JOIN_S, Peers
from api.cli.launch.progress import LaunchProgress
from api.cli.launch.stopping import UNAVAILABLE, Interruption, read_signal
from api.cli.launch.terminal import Interrupted, pause, say, wait_for_signal
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import ApiError, ServerDown
from keepstep.client.run_folders import JobRecord, RunFolder
from keepstep.common.formatting import format_names
from keepstep.protocol.notes import NOTE_REASONS
from keepstep.protocol.reasons import WARNINGS, EventReason, Reason
from orchestrator.bootstrap import ControlPlane
from orchestrator.errors import Unavailable

LOOK_S = 2.0  # at the latest
RECORD_S = 15.0
SAVE_S = 20.0  # besides the steps until a pause, and the write
SIGNAL_DELAY_S = 2.0  # until we notice one that the ranks have got too
# Ranks print their own warnings.
SHOWN_EVENTS = WARNINGS.keys() - NOTE_REASONS | {
    EventReason.FAILURE,
    EventReason.NODES_CHANGED,
    EventReason.RECOVERED,
    EventReason.REHEARSED,
    EventReason.CHECKPOINT_FAILED,
    EventReason.STATE_UNUSABLE,
    Reason.STORAGE_UNAVAILABLE,
}
# They would announce a move or a restart that never comes. Slurm's signal may also end the ranks.
ECHOES_OF_STOP = {EventReason.NODES_CHANGED, EventReason.FAILURE}


class JobSupervisor:
    """``job`` is the job as it was last seen. ``interruption``: why it had to stop, if it had.

    ``has_shown_failure``: the last event that the user has seen is a failure.
    """

    def __init__(
        self,
        client: Client,
        control: ControlPlane,
        run: RunFolder,
        allocation: Allocation,
        record: JobRecord,
        progress: LaunchProgress,
        list_changes: Callable[[], list[str]],
    ) -> None:
        self._list_changes = list_changes
        self.job = job = record.job
        self.record = record
        self.interruption: Interruption | None = None
        self.has_shown_failure = False
        self._progress = progress
        self._client = client
        self._control = control
        self._run = run
        self._allocation = allocation
        self._slurm = SlurmJob(find_slurm_job()) if find_slurm_job() else None
        self._queries = control.services.queries
        newest, _ = self._queries.events(job["id"], 1, None, newest_first=True)
        self._last_event = newest[0].id or 0
        self._recorded: tuple[object, ...] = ()
        self._has_explained_protection = False
        self._save_s = SAVE_S
        self._short_of_nodes_since = math.inf

    @property
    def is_finished(self) -> bool:
        """A script may answer a signal from outside with exit code 0, which looks like success."""
        if self.job["state"] != "SUCCEEDED":
            return False
        ended_at = datetime.fromisoformat(self.job["ended_at"] or "").timestamp()
        return not self.interruption or ended_at < self.interruption.signaled_at - SIGNAL_DELAY_S

    def follow(self, node: LaunchNode, peers: Peers) -> None:
        """Return once the job has ended or stopped. Raises Interrupted after a second Ctrl-C."""
        self._write_record()
        while not (self._has_stopped or node.problem):
            number = self._await_pass(node)
            if number == signal.SIGINT and self.interruption:
                raise Interrupted(number)
            peers.answer()
            found = read_signal(number) if number and not self.interruption else None
            with suppress(ServerDown, Unavailable, OSError):  # the storage may be away
                self._look()
                found = found or (None if self.interruption else self._find_interruption())
            if found:
                self._stop(node, found, is_ctrl_c=number == signal.SIGINT)
            self._write_record()
        if node.problem and not self.interruption and not self._has_stopped:
            self.interruption = Interruption(node.problem, UNAVAILABLE, wants_requeue=True)
            say(node.problem)
        if self.job["state"] == "PENDING":  # or it would start before the next launch is ready
            with suppress(ApiError, ServerDown):
                self._client.suspend(self.job["id"])
                pause(LOOK_S, lambda: self._client.get(self.job["id"])["state"] != "PENDING")
                self._look()
        self._write_record()

    def _stop(self, node: LaunchNode, interruption: Interruption, is_ctrl_c: bool) -> None:
        self.interruption = interruption
        protection = self.job["protection"]
        # KeepStep's callback makes a trainer save on SIGTERM.
        has_callback = protection == "own_checkpoints" and not self.job["spec"]["restart"]["resume"]
        can_save = protection == "snapshots" or has_callback
        if is_ctrl_c and not can_save:
            node.pass_on_ctrl_c()
        node.drain(interruption.seconds)
        action = "the job saves and stops" if can_save else "the script gets a signal to stop"
        hint = ". Ctrl-C again quits at once" if is_ctrl_c else ""
        say(f"{interruption.why}, so {action}{hint}")

    @property
    def _has_stopped(self) -> bool:
        state = self.job["state"]
        return state in (*FINAL, "SUSPENDED") or (state == "PENDING" and bool(self.interruption))

    def _await_pass(self, node: LaunchNode) -> int | None:
        """Wait until the server may have changed the job. Return the signal that came before."""
        reconciler = self._control.reconciler
        seen = reconciler.last_pass_at
        return wait_for_signal(LOOK_S, lambda: reconciler.last_pass_at != seen or node.problem)

    def _look(self) -> None:
        before = self.job
        self.job = job = self._client.get(self.job["id"])
        for event in self._queries.events_after(job["id"], self._last_event, 1000):
            self._last_event = event.id or 0
            if event.reason in SHOWN_EVENTS - (ECHOES_OF_STOP if self.interruption else set()):
                say(event.message)
                self.has_shown_failure = event.reason == EventReason.FAILURE
        if job["restarts"] > before["restarts"] and (changes := self._list_changes()):
            say(f"the script restarts with changes to {format_names(changes)}")
        if job["step"] and job["protection"] == "none" and not self._has_explained_protection:
            self._has_explained_protection = True
            texts = (job["protection_reason"], job["protection_cost"], job["protection_remedy"])
            say(f"this script is not protected. {'. '.join(filter(None, texts))}")
        if job["checkpoint_step"] != before["checkpoint_step"]:
            write_s = [each["write_seconds"] for each in self._client.checkpoints(job["id"])]
            step_s = 1 / (job["last_steps_per_second"] or math.inf)
            # A drain waits for a pause during half of its time, and writes in the other half.
            self._save_s = SAVE_S + 4 * max([step_s, *write_s])

    def _find_interruption(self) -> Interruption | None:
        if self._has_stopped:
            return None
        if self._slurm and self.job["started_at"] and self._slurm.must_save(self._save_s):
            why = "Slurm's time limit is near"
            return Interruption(why, 128 + signal.SIGTERM, self._slurm.left_s, wants_requeue=True)
        if self.job["state"] not in ("PENDING", "RECOVERING"):
            self._short_of_nodes_since = math.inf
            return None
        return self._find_lack_of_nodes()

    def _find_lack_of_nodes(self) -> Interruption | None:
        """Give up if too few nodes work. Only outside of Slurm may another one come."""
        nodes = self._client.nodes()
        usable = [node["name"] for node in nodes if node["takes_jobs"]]
        bad = {node["name"]: node["why"] for node in nodes if node["name"] not in usable}
        if len(usable) >= self._allocation.min_nodes:
            self._short_of_nodes_since = math.inf
            return None
        self._short_of_nodes_since = min(self._short_of_nodes_since, time.monotonic())
        may_be_replaced = self._allocation.group and not self._slurm
        patience_s = JOIN_S if may_be_replaced else 2 * LOOK_S if bad else JOIN_S
        if time.monotonic() - self._short_of_nodes_since < patience_s:
            return None
        causes = "; ".join(f"{name}: {why}" for name, why in bad.items())
        why = f"only {len(usable)} of {self._allocation.min_nodes} nodes work ({causes})"
        return Interruption(why, UNAVAILABLE, wants_requeue=True, bad_nodes=[*bad])

    def _write_record(self) -> None:
        job = self.job
        facts = (job["state"], job["checkpoint_step"], job["protection"], time.time() // RECORD_S)
        if facts != self._recorded:
            self.record = replace(self.record, job=job, is_finished=self.is_finished)
            if self.record.stalled_launches and self._progress.has_advanced(job):
                self.record = replace(self.record, stalled_launches=0)
            with suppress(OSError):  # the job outlasts an outage of its storage
                self._run.write_record(self.record)
                self._recorded = facts
