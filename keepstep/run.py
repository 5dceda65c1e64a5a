"""The API inside a training script: ``run = keepstep.start()``, ``run.restore``, ``run.step`` and ``run.should_stop``.

- Steps count from 1, across restarts. A snapshot holds the state right after a finished step.
- Each ``restore`` begins a stage with its own state and steps. See ``keepstep.stages``.
- A snapshot that fails never ends training. State that cannot be saved raises an error at the first snapshot.
- Without KeepStep's launcher, the same script runs alone and leaves no files behind.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from types import FrameType, MethodType, SimpleNamespace
from typing import Any, NoReturn

from keepstep.frameworks.model_files import Move, location
from keepstep.frameworks.plain import refill, replaces
from keepstep.frameworks.registry import Adapter, Asynchronous, Reapplies, Serves, StepListener, Tunes, adapter_of, framework_of
from keepstep.frameworks.settings import Settings
from keepstep.frameworks.versions import untested_libraries
from keepstep.position.epoch_ends import EpochEnds
from keepstep.position.sources import PREFETCHING, Feeds
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.protocol.report import RankPhase, Source
from keepstep.protocol.status_page import StatusPage, unix_time
from keepstep.rank.agreement import LAG_STEPS, Agreement
from keepstep.rank.claim import claim
from keepstep.rank.metric_buffer import MetricBuffer
from keepstep.rank.metrics import Metrics
from keepstep.rank.progress import PROGRESS
from keepstep.rank.restoring import KEEPS_SIZE, indivisible
from keepstep.rank.roles import serves
from keepstep.rank.step_calls import note_calls, repeated_loop
from keepstep.rank.stopwatch import CHECKPOINT, COMMUNICATION, STOPWATCH
from keepstep.rank.tracing import Tracer
from keepstep.reasons import EventReason
from keepstep.snapshot.admission import shortage_warning
from keepstep.snapshot.elastic import CONSENT
from keepstep.snapshot.interval import SnapshotInterval, decides_at
from keepstep.snapshot.slots import SLOTS
from keepstep.snapshot.structure import CHANGED, differences
from keepstep.snapshot.tree import StateError
from keepstep.snapshot.writer import SnapshotWriter
from keepstep.stages.sequence import Stages
from keepstep.stages.weights_watch import WeightsWatch
from keepstep.unsaved.watch import Watch

_RESERVED = ("step", "source")
LONGEST_WINDOW = 1024  # steps by which an open accumulation window may delay a pause
RESTARTED_LOOP = (
    "Training resumed after step {step}, but the loop at {loop} always runs its full number of iterations. The job will train longer than"
    " you asked. Use `while run.steps < N:`, or start the range at `run.steps`"
)


class Run:
    """This process's rank in the job. Create it with ``keepstep.start``.

    ``rank``, ``world_size`` and ``local_rank`` have the same meaning as in torchrun. ``device`` is a torch.device or None. ``strategy`` is
    a tf.distribute strategy or None. ``job_steps`` counts the finished steps of all stages.
    """

    def __init__(self, environment: RankConfig, framework: Adapter) -> None:
        place = environment.place
        self.rank, self.world_size, self.local_rank = place.rank, place.world_size, place.local_rank
        self.device, self.strategy = framework.device, framework.strategy
        self._environment = environment
        self._framework = framework
        self._wait = framework.wait_for_step if isinstance(framework, Asynchronous) else None
        self._board = StatusPage.open(NodeFiles(environment.shm).status_page(place.rank)) if environment.shm else None
        status = self._board.read() if self._board else None  # an earlier process of this rank may have run a stage
        self._stages = Stages(environment, status.started_at if status else 0.0, framework.store, self.warn)
        self.job_steps = self._stages.job_steps
        self._reported_restore = bool(status and status.restored_at)
        warn = partial(self.warn, EventReason.METRICS_NOT_RECORDED)
        history = MetricBuffer(environment.shm, place.generation, warn, self.job_steps > 0) if environment.shm and place.rank == 0 else None
        self._metrics = Metrics(self._board, history) if self._board else None
        self._tracer = (
            Tracer(framework, self._board, NodeFiles(environment.shm).trace(self.rank)) if self._board and environment.shm else None
        )
        key = f"{environment.store_secret}/{place.generation}"
        self._agreement = Agreement(framework.store, place.rank, place.world_size, key)
        self._phase = RankPhase.START
        self._step_seconds = 0.0
        self._phases_s = 0.0  # time in announced phases since the last step
        self._reported: set[tuple[EventReason, str]] = set()
        self._stop_requested = False
        self._stop_seen = False  # should_stop returned True
        self._failed = self._has_ended_stage = False
        self._clear_stage()
        STOPWATCH.reset(status.times if status else None)
        PROGRESS.attach(self._board)
        if self.world_size == 1 and environment.role is None and getattr(self.strategy, "num_replicas_in_sync", 1) == 1:
            STOPWATCH.add(COMMUNICATION, 0.0)
        if self._board:
            self._board.attach()
            if status and status.phase is RankPhase.DONE:
                self._board.phase(RankPhase.START)

    def _clear_stage(self) -> None:
        """Set everything that belongs to one stage."""
        self._steps_elsewhere: int | None = None  # of the other stages; None until this one begins
        self._stepped = False  # in this process
        self.stage_memory: dict[str, Any] = {}  # for integrations with training loops; not saved
        self._interval = SnapshotInterval(self._environment.snapshot_every, agreed=self._agreement.common)
        self._undecided_step: int | None = None  # step whose interval decision has not arrived yet
        self._parts: dict[str, Any] | None = None
        self._elastic = False
        self._structure: dict[str, dict[str, Any]] = {}  # result of Adapter.structure
        self._shape_changes = 0  # writer.shape_changes when the form was last compared
        self._extras: dict[str, Callable[[], Any]] = {}
        self._restored_extras: dict[str, Any] = {}  # attached state from before the restart; dropped at the first step
        self._counters: list[StepListener] = []
        self._settings = Settings({})
        self._asked_step = False  # the script has read ``steps`` before ``restore``
        self._weights = WeightsWatch({})
        self._writer: SnapshotWriter | None = None
        self._snapshot_step = self._regular_step = 0  # the job's steps of this stage's newest snapshot, and of its loop's newest
        self._watch: Watch | None = None
        self._feeds = Feeds(partial(self.warn, EventReason.STATE_NOT_SAVED))
        self._epoch_ends = EpochEnds({}, 1, (), lambda *_: None)
        self._in_place: dict[str, Any] = {}  # plain parts that the script has never replaced
        self._pin_overdue = False
        self._slots = SLOTS  # number that fit into memory, as last reported
        self._overdue = False  # a snapshot was due while ranks were out of step
        self._step_ended: float | None = None
        self._calls_noted = False

    @property
    def steps(self) -> int:
        """The finished steps of this stage, including those before a restart. Before ``restore``, the step that it will load."""
        if self._steps_elsewhere is not None:
            return self.job_steps - self._steps_elsewhere
        self._asked_step |= not sys._getframe(1).f_globals.get("__name__", "").startswith("keepstep.")
        return self._stages.expected_steps()

    @property
    def force_fp32(self) -> bool:
        """True in the fp32 run of ``keepstep study precision``."""
        return False

    @property
    def restored(self) -> bool:
        return self._parts is not None

    @property
    def parts(self) -> dict[str, Any]:
        """The parts passed to ``restore``; empty before that call."""
        return dict(self._parts or {})

    # -- state

    def restore(self, *, elastic: bool = False, **parts: Any) -> SimpleNamespace:
        """Restore the newest valid state into the given parts, bit for bit, and save these parts from now on.

        A part can be any object with ``state_dict`` and ``load_state_dict``, a Keras model, a random generator, or a tree of arrays. Use
        the returned tree, and pass the new one to each ``step``, unless you only change it in place. Call ``restore`` after creating
        everything and before the first step. Calling it again begins the next stage, with its own state and steps. With ``elastic=True``,
        the job may resume with a different number of ranks.

        Returns an object with ``step`` (0 if nothing was restored), ``source`` and one attribute per part. Raises StateError.
        """
        if self._parts is not None and not self.steps and not parts.keys() & self._parts.keys():
            raise StateError("restore: called twice before the first step. Pass all parts in one call")
        if self._stepped and self._parts is None:
            raise StateError(f"restore: called after step {self.steps}. Call it before the first step")
        if not isinstance(elastic, bool):
            raise StateError("restore: `elastic` is an option and takes True or False. Choose another name for this part")
        clash = sorted(set(parts) & set(_RESERVED))
        if clash:
            raise StateError(f"restore: a part cannot be named {clash[0]!r}, because the result uses that name. Choose another name")
        self.end_stage()
        self._framework.begin(parts)
        self._settings = self._framework.settings(parts) if isinstance(self._framework, Tunes) else Settings(parts)
        with self.phase(RankPhase.RESTORE):
            saved, given = self._stages.begin(parts, elastic), parts
            if saved is not None:
                parts = self._framework.apply(parts, saved.shared, saved.own)
                self._framework.reseed(saved.reseed, parts, self.rank)
                self._restored_extras = saved.own.get("attached", {})
            self.job_steps = self._stages.job_steps
            self._steps_elsewhere = self.job_steps - (saved.steps if saved else 0)
            parts = self._refill(given, self._adapt_to_script(parts))
            self._parts, self._elastic = parts, elastic and self._stages.others_are_elastic
            self._structure = self._framework.structure(parts)
            self._find_counters()
            if self._feeds.by_name:
                self._feeds.resume(self.attach(PREFETCHING, self._feeds.state) or {})
            if self._environment.shm:
                self._writer = SnapshotWriter(self._environment.shm, self._environment.place, self.job_steps, self._environment.neighbor)
                self._watch = Watch(self._framework, partial(self.warn, EventReason.STATE_NOT_SAVED), self.steps, self._in_place)
                self._epoch_ends = EpochEnds(
                    parts, self.world_size, self._stages.caller.loops, partial(self.warn, EventReason.STATE_CHANGED)
                )
        if self._board and self._elastic and (problem := indivisible(parts)):
            self.warn(EventReason.RESIZE_REFUSED, "", KEEPS_SIZE.format(problem=problem))
            self._elastic = False
        if not self._stages.is_replayed:
            self._report_restore()
        if self.steps:
            self._settings.watch()
        self._step_ended = time.perf_counter()
        source = self._environment.restore.source if saved and self._environment.restore else Source.NONE
        return SimpleNamespace(step=self.steps, source=str(source), **parts)

    def _report_restore(self) -> None:
        """Show the agent that this rank no longer needs the state that it resumed from."""
        if self._board and not self._reported_restore:
            self._board.restored(self._environment.restore.step if self._environment.restore else 0)
        if self._board:
            self._board.allow_resize(self._elastic)
        self._reported_restore = True

    def end_stage(self) -> None:
        """End the current stage, if there is one. ``keepstep.start`` and ``restore`` call it."""
        if self._parts is None:
            return
        if not self._weights.changed_since_step():
            self.save_last_step(is_regular=False)
        self._hand_over()
        self._clear_stage()
        self._has_ended_stage = True
        self._set_phase(RankPhase.START)

    def _hand_over(self) -> None:
        last = self._regular_step if self._weights.changed_since_step() else self._snapshot_step
        self._stages.end(self.job_steps, self._regular_step, last, self._stop_requested)

    def _adapt_to_script(self, parts: dict[str, Any]) -> dict[str, Any]:
        """Give the restored parts the settings that the user has changed, and fetch the best model from an earlier folder."""
        move = Move(self.attach("location", partial(dict, location())) or location())
        move.copy_best_files()
        record = self.attach("settings", self._settings.state)
        if not (self._asked_step and move.is_same_job):  # such a script may build its parts differently for each step
            self._settings.load(record, not move.is_same_job, self._asked_step)
        return self._settings.merge(parts)

    def _refill(self, given: dict[str, Any], restored: dict[str, Any]) -> dict[str, Any]:
        """Put restored values into the lists, dicts and arrays that the script changes in place. Return the parts."""
        names = self.attach("in_place", lambda: [*self._in_place])
        names = (names or ()) if self.steps else given
        self._in_place = {name: given[name] for name in names if refill(given[name], restored[name])}
        return restored | self._in_place

    def _find_counters(self) -> None:
        self._feeds.follow(self._parts or {})
        known = (self._framework, self._feeds, *(self._parts or {}).values())
        methods = ("step_finished", "changed_since_step")  # not hasattr: Flax's Rngs has an attribute for every name
        self._counters = [part for part in known if all(isinstance(getattr(part, name, None), MethodType) for name in methods)]
        self._weights = WeightsWatch(self._parts or {})

    def attach(self, name: str, state: Callable[[], Any]) -> Any:
        """Save the result of ``state()`` with every snapshot. For integrations with training loops.

        Returns the state restored under ``name``. Returns None if there is none, or after the first step."""
        self._extras[name] = state
        return self._restored_extras.get(name)

    def saves_attributes_of(self, owners: list[Any]) -> None:
        """Note that an integration with a training loop saves all attributes of these objects. Call it after ``restore``."""
        if self._watch:
            self._watch.owners = owners

    def reapply(self) -> None:
        """Restore a Keras job's state again, before its first step. For integrations with training loops."""
        if isinstance(self._framework, Reapplies):
            self._framework.reapply(self.parts)
            self._settings.merge(self.parts)

    def accept_changes(self) -> None:
        """Accept the parts as they are now, because a restart gets here and then calls ``reapply``."""
        self._framework.begin(self.parts)
        self._settings.follow(self.parts)
        self._structure = self._framework.structure(self.parts)

    # -- steps

    def step(self, **values: Any) -> None:
        """Mark a step as finished. Call it last in the loop: a restart resumes right after it and may skip work that comes later.

        ``values`` are metrics (numbers or one-element tensors), or new trees for parts passed to ``restore``. Raises StateError naming the
        path of a value that cannot be saved, and ValueError for a metric that is not a number.
        """
        fresh = {name: values.pop(name) for name, part in self.parts.items() if name in values and replaces(values[name], part)}
        if self._wait and (warning := self._wait(self.parts | fresh, fresh)):
            reason, text = warning
            self.warn(reason, text, text)
        now = time.perf_counter()
        if self._step_ended is not None:
            self._step_seconds = now - self._step_ended
            self._interval.observe_step(self._step_seconds)
        if not self._stepped:
            self._first_step()
        self.job_steps += 1
        if self._parts is not None:
            replaced = any(hasattr(part, "load_state_dict") and part is not self._parts[name] for name, part in fresh.items())
            self._parts |= fresh
            for name in [name for name, part in fresh.items() if self._in_place.get(name, part) is not part]:
                del self._in_place[name]
            if replaced:  # trees are new at each step, other parts are not
                self._framework.begin(self._parts)
                self._settings.follow(self._parts)
                self._find_counters()
        for part in self._counters:
            part.step_finished()
        self._weights.step_finished()
        self._epoch_ends.step_finished()
        if self._watch:
            self._watch.step_finished(self.steps)
        self._agree()
        if self._board:
            if self._phase is not RankPhase.STEP:
                self._set_phase(RankPhase.STEP)
            if self._metrics and (values or not self._calls_noted):  # the first step marks where the history continues
                self._metrics.publish(self.job_steps, values if self._stages.number == 1 else {"stage": self._stages.number} | values)
            self._board.times(self.job_steps, STOPWATCH.finish_step())
            self._board.finish_step(self.job_steps, unix_time(), self._phases_s)
            if not self._calls_noted and self._environment.shm:
                self._calls_noted = True
                self._warn_if_loop_restarts(note_calls(self._environment.shm, self.rank, sys._getframe(1)))
            self._phases_s = 0.0
        if self._writer is not None:
            self._snapshot_if_due()
        if self._watch:
            self._watch.look_if_due(self.steps, self._parts or {}, None)
        if self._board and 0 < self._board.pause_request <= self.job_steps:
            self._pause(self._board.pause_request)
        if self._tracer:
            self._tracer.step_finished()
        self._step_ended = time.perf_counter()

    def _first_step(self) -> None:
        self._stepped, self._restored_extras = True, {}
        self._overdue = self._stages.has_others  # their restored state is about to be freed
        self._stages.first_step()
        for reason, text in self._settings.events():
            self.warn(reason, text, text)
        if self._parts is None and self._has_ended_stage:
            raise StateError("run.step: keepstep.start() has ended the stage, so call run.restore next. Within a stage, keep using `run`")
        if self._parts is None:  # training starts from scratch
            self._steps_elsewhere = self.job_steps
        else:
            self._report_restore()
        if self._watch and self._watch.owners is None:  # a callback counts a step only after the end of its epoch
            self._epoch_ends.first_step(resumed=self.steps > 0)

    def _pause(self, requested_step: int) -> None:
        """Take a snapshot and wait until KeepStep ends this process to move the job. Continue only if the job is being stopped."""
        if self._stop_requested or self._epoch_ends.is_now:
            return
        if self._writer is not None:
            # Gradients of an open accumulation window cannot be divided among another number of ranks.
            if "window" in self._framework.capture(self.parts)[1] and self.job_steps < requested_step + LONGEST_WINDOW:
                return
            if self._writer.newest < self.job_steps:
                self._snapshot(pin=True)
            else:
                self._writer.pin_newest()
        with self.phase(RankPhase.PAUSED):
            while not self._stop_requested:
                time.sleep(0.05)

    def _warn_if_loop_restarts(self, calls: list[tuple[str, int]]) -> None:
        if self.steps > 1 and self.rank == 0 and (loop := repeated_loop(calls, self._stages.caller.loops)) is not None:
            self.warn(EventReason.LOOP_STARTS_OVER, loop, RESTARTED_LOOP.format(loop=loop, step=self.steps - 1))

    def _agree(self) -> None:
        step = self.job_steps
        if self._interval.auto and self._writer is not None:
            if decides_at(step):
                self._agreement.post_interval(step, self._interval.decide())
            if step > LAG_STEPS and decides_at(step - LAG_STEPS):
                self._undecided_step = step - LAG_STEPS
            if self._undecided_step is not None and (every := self._agreement.interval(self._undecided_step)):
                self._interval.every, self._undecided_step = every, None
        if self._stop_requested:
            self._agreement.agree_on_stop(step, self._step_seconds)

    def _snapshot_if_due(self) -> None:
        assert self._board is not None
        every = self._environment.every_steps
        pin = (every is not None and self.job_steps % every == 0) or self._board.checkpoint_request == self.job_steps
        self._overdue = self._overdue or self._interval.due(self.job_steps)
        pin, self._pin_overdue = pin or self._pin_overdue, pin and self._epoch_ends.is_now
        if self._epoch_ends.is_now:
            self._overdue |= self._agreement.stop_at == self.job_steps
            return
        # Ranks that do not wait for each other may be steps apart, and no step would be complete on all. Then only pinned snapshots help.
        due = self._overdue and not self._framework.ranks_may_drift(self._parts or {}) and not self._feeds.may_clear_up()
        if pin or self._agreement.stop_at == self.job_steps or due:
            self._overdue = False
            self._snapshot(pin)

    @partial(STOPWATCH.timed, CHECKPOINT)
    def _snapshot(self, pin: bool, is_regular: bool = True) -> None:
        assert self._writer is not None
        assert self._parts is not None
        assert self._environment.shm is not None
        if not self._writer.takes(pin):
            return
        begun = time.perf_counter()
        try:
            shared, own = self._framework.capture(self._parts)
            if self._elastic:
                own[CONSENT] = True
            if self._extras:
                own["attached"] = {name: state() for name, state in self._extras.items()}
            if self._metrics and self._metrics.nonfinite_since:
                own["nonfinite_since"] = self._metrics.nonfinite_since
            written = self._writer.write(self.job_steps, *self._stages.pack(shared, own, self.steps), pin)
        except OSError as error:
            self._writer = None
            self._slots = 0
            text = f"Cannot write a snapshot to {self._environment.shm} ({error.strerror}). Training continues without snapshots and "
            text += "checkpoints, so the next failure loses all steps from here on. Enlarge shared memory; a restart tries again"
            self.warn(EventReason.SNAPSHOTS_DEGRADED, "0", text)
            return
        if self._writer.shape_changes != self._shape_changes:
            self._shape_changes = self._writer.shape_changes
            self._compare_forms()
        if self._writer.limit < self._slots:
            slots = self._slots = self._writer.limit
            self.warn(EventReason.SNAPSHOTS_DEGRADED, str(slots), shortage_warning(slots, self._writer.size, self._environment.shm))
        if written is not None:
            self._snapshot_step = self.job_steps
            self._regular_step = self.job_steps if is_regular else self._regular_step
            if not written.cold:
                self._interval.observe_stall(time.perf_counter() - begun)
        if self._watch and self._phase is RankPhase.STEP:  # otherwise the script has left its loop
            self._watch.look_if_due(self.steps, self._parts, (shared, own))

    def _compare_forms(self) -> None:
        form = self._framework.structure(self._parts or {})
        if found := "; ".join(differences(self._structure, form)):
            self.warn(EventReason.STATE_CHANGED, found, CHANGED.format(found=found, step=self.steps))
        self._structure = form

    def warn(self, reason: EventReason, key: str, text: str) -> None:
        """Print ``text`` and add it to the job's events, once for each ``key``."""
        if (reason, key) in self._reported:
            return
        self._reported.add((reason, key))
        if self._environment.shm:
            leave_note(self._environment.shm, self.rank, reason, key, text)
        print(f"keepstep: {text}", file=sys.stderr, flush=True)

    # -- signals and phases

    @property
    def should_stop(self) -> bool:
        """True if the job is being stopped: leave the training loop. All ranks see it after the same step."""
        if not self._stop_requested or self._epoch_ends.delays_stop():
            return False
        alone = self.world_size == 1 or self._framework.store is None
        self._stop_seen = alone or (self._agreement.stop_at is not None and self.job_steps >= self._agreement.stop_at)
        return self._stop_seen

    @contextlib.contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Announce long work between steps, so that KeepStep does not take it for a hang: ``with run.phase("eval"):``.

        Other phases are "compile", "save" and "restore"."""
        before, begun = self._phase, time.perf_counter()
        self._set_phase(RankPhase(name))
        try:
            yield
        finally:
            self._phases_s += time.perf_counter() - begun
            self._set_phase(before)

    def _set_phase(self, phase: RankPhase) -> None:
        if self._tracer:
            self._tracer.stop()  # the trace of a long evaluation could fill the memory
        self._phase = phase
        STOPWATCH.phase(phase)
        if self._board:
            self._board.phase(phase)

    def finish(self) -> None:
        """Save the last step for the final checkpoint. Runs at exit, and does nothing the second time."""
        if self._tracer:
            self._tracer.stop()
        if self._failed:
            return
        saved = True
        self.save_last_step(is_regular=False)
        if self._writer is not None:  # None if the snapshot has just failed
            self._writer.pin_newest()
            saved = self._writer.newest >= self.job_steps or self._stages.is_replayed
        self._writer = None
        self._hand_over()
        if saved or not self._stop_requested:
            self._set_phase(RankPhase.DONE)
        self._framework.close()

    def save_last_step(self, is_regular: bool = True) -> None:
        """Take a snapshot of the last step now, unless the next step has begun. ``is_regular``: no other code has run since that step."""
        if self._epoch_ends.is_now and (is_regular or self._stop_requested):
            return
        if self._writer is not None and self._writer.newest < self.job_steps and not self._stages.is_replayed and self._between_steps():
            with self.phase(RankPhase.SAVE):
                self._snapshot(pin=True, is_regular=is_regular)

    def _between_steps(self) -> bool:
        """Whether the state is still that of the last finished step, as far as we can tell.

        The next step has begun if a batch was taken or an optimizer has stepped. After SIGTERM we trust only a script that saw
        ``should_stop``: any other may have ended in the middle of a step.
        """
        return (self._stop_seen or not self._stop_requested) and not any(part.changed_since_step() for part in self._counters)

    def fail(self) -> None:
        """Make ``finish`` save nothing, because the script failed."""
        self._failed = True

    def install_handlers(self) -> None:
        """Install handlers for SIGTERM, uncaught exceptions and exit. They act in this process only, not in its forks."""
        atexit.register(self.finish)
        hook = sys.excepthook

        def mark_failed(*error: Any) -> None:
            self.fail()
            hook(*error)

        sys.excepthook = mark_failed
        if self._environment.launched and threading.current_thread() is threading.main_thread():
            self._chain_sigterm()
        os.register_at_fork(after_in_child=self._forget_in_child)

    def _forget_in_child(self) -> None:
        global _started
        _started = None  # so that ``start`` in a child explains why it is refused
        atexit.unregister(self.finish)
        self._board = self._writer = self._tracer = None

    def _chain_sigterm(self) -> None:
        previous = signal.getsignal(signal.SIGTERM)
        if previous is signal.SIG_IGN:
            return

        def on_sigterm(number: int, frame: FrameType | None) -> None:
            self._stop_requested = True
            if callable(previous):
                previous(number, frame)

        def reset_in_child() -> None:  # otherwise SIGTERM could not end a forked child
            if signal.getsignal(signal.SIGTERM) is on_sigterm:
                signal.signal(signal.SIGTERM, previous)

        signal.signal(signal.SIGTERM, on_sigterm)
        os.register_at_fork(after_in_child=reset_in_child)


def start(framework: str | None = None, strategy: str | None = None) -> Run:
    """Join the job's process group, or run alone if there is no job. Call it before creating the model.

    ``framework`` is "pytorch", "tensorflow", "jax" or "plain". It defaults to the job's framework, then to the one that is imported.
    ``strategy`` is for a script that works with only one, also when it runs alone. In a serving rank, this call never returns.
    Further calls end the current stage, and return the same object.
    Raises BadEnvironment, RuntimeError, and NestedLauncher if another launcher started several processes for this rank.
    """
    return _start(framework, strategy, may_seed=True)


def _start(framework: str | None, strategy: str | None, may_seed: bool) -> Run:
    global _started
    if _started is not None:
        _started.end_stage()
        return _started
    environment = read_environment()
    claim(environment)
    if strategy is not None:
        framework = framework_of(strategy)
        if environment.shm and environment.strategy != strategy:
            raise RuntimeError(f"keepstep.start: this script needs `framework: {framework}` and `strategy: {strategy}` in the job spec")
        environment = replace(environment, strategy=strategy)
    adapter = adapter_of(framework or environment.framework, environment.strategy)
    for text in untested_libraries() if environment.place.rank == 0 else ():  # before the first call that such a version may break
        print(f"keepstep: {text}", file=sys.stderr, flush=True)
        if environment.shm:
            leave_note(environment.shm, 0, EventReason.UNTESTED_VERSION, text, text)
    if serves(environment.role) and issubclass(adapter, Serves):
        _serve(adapter, environment)
    if environment.trial:
        from keepstep.trial_run import TrialRun  # it imports this module

        _started = TrialRun(environment, adapter.join(environment), may_seed)
    else:
        _started = Run(environment, adapter.join(environment))
    _started.install_handlers()
    return _started


def _serve(adapter: type[Serves], environment: RankConfig) -> NoReturn:
    """Serve the training ranks until KeepStep ends this process."""
    assert environment.shm is not None
    _server = adapter.serve(environment)
    board = StatusPage.open(NodeFiles(environment.shm).status_page(environment.place.rank))
    board.attach()
    board.phase(RankPhase.SERVE)
    while True:
        signal.pause()


_started: Run | None = None
exit_code = 0  # see ``mark_failed``


def current_or_start(framework: str) -> Run:
    """Return this process's run, and start it unless the script has. For integrations with training loops."""
    return _started or _start(framework, None, may_seed=False)  # by now, the script has set its own seeds


def mark_failed(code: int) -> None:
    """Record that the script exits with an error, because exit handlers cannot see the exit code."""
    global exit_code
    exit_code = code
    if _started is not None:
        _started.fail()
