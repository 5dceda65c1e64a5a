"""Leads one rank through the stages of its job, and finds the saved state of each.

A restart runs the script from the top, so each snapshot holds all stages.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

from keepstep.common.protection_reports import FOLLOWS_STEP_DOWN
from keepstep.common.records import CONCURRENT, has_record, leave_record, remove_record
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import RankConfig, RestoreConfig
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from keepstep.run.stages.caller import NAME_VARIABLE, StageCaller, name_finished_record
from keepstep.run.stages.handover import (
    StageHandover,
    StageOutcome,
    hold_checkpoint,
    read_handover,
)
from keepstep.run.stages.restore import read_state, unpack_rank_stages
from keepstep.snapshot.reader import RestoredState
from keepstep.state.parts import is_generator
from keepstep.state.saved_stages import (
    SOURCE_FOLDERS,
    RankLocalState,
    SavedStage,
    StageKey,
    StageSummary,
    find_saved_stage,
    name_differences,
    pack_stages,
    unpack_stages,
)
from keepstep.state.tree import StateError, StateUnavailable

PENDING_POLL_S = 0.002
SAVED_PREFIX = "saved-"  # a name such as "saved-2" chooses a stage of another job by its number
_NAME_IT = f"Name each training, as in {NAME_VARIABLE}=tune"
BROKEN_OFF = (
    "keepstep.start: an earlier process of this rank failed or was killed during training, "
    "but the job's shell script went on. "
    "Put `set -e` at the top of that script, so that KeepStep sees the failure and can resume"
)
STARTED = "Stage {number} ({label}) starts after step {step} of the job"
REPLAYED = (
    "keepstep: Stage {number} ({label}) finished before the restart. "
    "It gets its final state back, from its step {steps}"
)
NOT_RESUMED = (
    "Stage {number} had not finished at its step {steps}, but the script went on with a training "
    "({label}) that differs in {differences}. That one starts from scratch, and the saved state "
    f"stays. If both are the same training, give it a name in the variable {NAME_VARIABLE}"
)
UNPROVEN = (  # an incident shows 300 characters
    "the training at {label} {doubt}, and no repeated step proves that the saved state is its own. "
    f"{_NAME_IT}"
)
IF_SURE = "If you are sure that it is, `keepstep retry` continues it"
TRAINS_AGAIN = (
    "A saved stage may be the training at {label}, but only their order suggests that. "
    f"So it trains again. {_NAME_IT}"
)
AMBIGUOUS = (  # an incident shows 300 characters
    "restore: this training differs from stage {number} of {job} in {differences}. "
    f"To continue that stage anyway, set {NAME_VARIABLE}={SAVED_PREFIX}{{number}} for it. "
    f"In new jobs, name each training: {NAME_VARIABLE}=tune"
)
DROPS_REPLICAS = (
    "Each rank had its own weights at step {step}, and the job now has fewer ranks. "
    "Training goes on without the replicas of the ranks from {count} on. "
    "If you need them, run the job with its old size from an earlier checkpoint"
)


class AmbiguousStage(StateError):
    """A saved state may belong to another training."""


@dataclass
class Stage:
    """The place of the current training among those of its job."""

    caller: StageCaller = field(default_factory=StageCaller)
    first_job_step: int = 0  # the job's step when this process began the stage
    saved_steps: int = 0  # how many of those are its own
    generators: list[str] = field(default_factory=list)  # the parts that are random generators
    earlier: list[SavedStage] = field(default_factory=list)
    later: list[SavedStage] = field(default_factory=list)
    had_finished: bool = False  # before the restart
    # Another stage has saved the newest state, and this one has made no step since.
    is_replayed: bool = False
    guess: str = ""  # why its saved state may be another's, until a repeated step has matched
    is_only_later: bool = False  # the guess is only about timestamps in its command
    # A restart may have to guess, or its loop may end too early. A repeated step shows both.
    must_repeat_step: bool = False

    @property
    def number(self) -> int:
        return len(self.earlier) + 1

    @property
    def others(self) -> list[SavedStage]:
        return [*self.earlier, *self.later]

    def load_others(self) -> None:
        """Read the arrays of the other stages, before their source is freed or overwritten."""
        self.earlier = [stage.loaded() for stage in self.earlier]
        self.later = [stage.loaded() for stage in self.later]

    def pack(
        self, shared: dict[str, Any], rank_local: RankLocalState, steps: int
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the trees of a snapshot, from those of this stage after ``steps`` steps."""
        current = SavedStage(self.caller.key, steps, self.generators, shared, rank_local)
        return pack_stages([*self.earlier, current, *self.later], len(self.earlier))


class LastSnapshots(NamedTuple):
    """The job's steps at which a stage has left snapshots. 0 means that there is none."""

    final: int = 0  # it holds the stage's final state
    regular: int = 0  # the newest one that ``run.step`` took, before other code could run
    agreed: int | None = None  # if ranks may skip snapshots: a step that all have had


class StageSequence:
    """The stages of a rank since its start. They may run in several processes, one after the other.

    ``started_at`` is when the rank was started, in Unix seconds. ``store`` is the adapter's. Raises
    StateError if an earlier process broke off, and SystemExit if it was stopped.
    """

    def __init__(
        self,
        config: RankConfig,
        started_at: float,
        store: Any,
        warn: Callable[[EventReason, str, str], None],
    ) -> None:
        position = config.position
        handover = config.shm and read_handover(config.shm, position.rank, position.generation)
        if not handover or handover.started_at != started_at:
            handover = StageHandover(position.generation, started_at)
        if handover.outcome == StageOutcome.OPEN:
            raise StateError(BROKEN_OFF)
        self._config = config
        self._store = store
        self._warn = warn
        self._handover = handover
        self._restored_state: RestoredState | None = None  # opened before its stage begins
        self._exit_if_stopped()

    @property
    def job_steps(self) -> int:
        """The job's step when the newest stage began or ended."""
        return self._handover.step

    @property
    def begun_count(self) -> int:
        return len(self._handover.begun)

    @property
    def _resumed(self) -> dict[int, StageKey]:
        """For each saved stage that has begun again, by index, the key that it has now."""
        return {index: StageKey(**fields) for index, fields in self._handover.resumed}

    # -- looking ahead, without waiting for other ranks

    def saved_steps(self, caller: StageCaller) -> int:
        """Return the restored steps that a stage would get if ``caller`` began it now."""
        restored = self._list_restored()
        index = self._find(caller, restored)
        return 0 if index is None else restored[index].steps

    def next_saved_steps(self, caller: StageCaller) -> int:
        """Like ``saved_steps``, for a script that asks on another line than ``run.restore``."""
        for index, stage in enumerate(self._list_restored()):
            is_same_iteration = caller.key.loops in ("", stage.key.loops)
            is_waiting = index not in self._resumed
            if is_waiting and is_same_iteration and stage.key.command == caller.key.command:
                return stage.steps
        return self.saved_steps(caller)

    def _list_restored(self) -> list[StageSummary]:
        if self._handover.restored is None and self._config.restore:
            self._remember_restored(self._peek_restored())
        rows = self._handover.restored or ()
        return [StageSummary(StageKey(**fields), *rest) for fields, *rest in rows]

    def _peek_restored(self) -> list[SavedStage]:
        """Return the restored stages, not adapted to a resize. Raises StateUnavailable."""
        assert self._config.restore is not None
        state = self._open_restored(self._config.restore)
        own = state.own
        if state.ranks:
            own = state.ranks[self._config.position.rank % len(state.ranks)]
        stages, _ = unpack_stages(state.step, state.shared, own)
        return stages

    def _remember_restored(self, stages: list[SavedStage]) -> None:
        summaries = map(self._summarize, stages)
        self._handover.restored = [[asdict(key), *rest] for key, *rest in summaries]

    def _summarize(self, stage: SavedStage) -> StageSummary:
        key = stage.key
        is_finished = stage.finished or has_record(self._config, name_finished_record(key), key.job)
        follows_other = FOLLOWS_STEP_DOWN in stage.rank_local.attached
        is_concurrent = has_record(self._config, CONCURRENT, key.job)
        return StageSummary(key, stage.steps, is_finished, not (follows_other or is_concurrent))

    def _next_key(self, caller: StageCaller) -> StageKey:
        return caller.key.after([StageKey(**fields) for fields in self._handover.begun])

    def _find(self, caller: StageCaller, saved: list[StageSummary]) -> int | None:
        for index, stage in enumerate(saved):
            is_waiting = index not in self._resumed
            is_other_job = stage.key.job != caller.key.job
            is_chosen = is_other_job and caller.label == f"{SAVED_PREFIX}{index + 1}"
            if is_waiting and (is_chosen or caller.is_saved_as(stage.key)):
                return index
        restore = self._config.restore
        found = find_saved_stage(
            self._next_key(caller),
            saved,
            is_first=not self._handover.begun,
            is_retry=bool(restore and restore.is_retry),
        )
        if found is None:
            return self._find_earlier_run(self._next_key(caller), saved)
        if not _is_by_order(caller, saved, found):
            return found
        # Only the first step of a start is repeated. A finished stage makes none, so a later one
        # must prove the order. By then, a script that skips may have saved the wrong weights.
        has_later_proof = not all(stage.is_finished for stage in saved[found:])
        is_risky = saved[found].is_finished and caller.may_skip
        return found if has_later_proof and not (is_risky or self._handover.snapshot) else None

    def _find_earlier_run(self, key: StageKey, saved: list[StageSummary]) -> int | None:
        """Return the only waiting stage that differs from ``key`` in nothing but timestamps."""
        begun = [StageKey(**fields) for fields in self._handover.begun]
        found = [
            index
            for index, stage in enumerate(saved)
            if index not in self._resumed and stage.key not in begun and stage.key.job == key.job
            if stage.key.timeless_command and key.is_later_run(stage.key)
        ]
        return found[0] if len(found) == 1 else None

    # -- the beginning

    @contextlib.contextmanager
    def begin(
        self,
        caller: StageCaller,
        parts: Mapping[str, Any],
        elastic: bool,
        given_names: Collection[str],
    ) -> Iterator[tuple[Stage, SavedStage | None]]:
        """Begin the next stage, and yield it with its saved state, if it has one.

        Read the arrays of its parts before the block ends. ``given_names`` are the script's own,
        without members of composite parts. Raises StateError, and SystemExit if the job is being
        stopped.
        """
        self._exit_if_stopped()
        if self._config.shm is None:
            yield Stage(first_job_step=self.job_steps), None
            return
        try:
            yield self._begin_in_job(caller, parts, elastic, given_names)
        except StateError as error:
            # An adapter may have wrapped a StateUnavailable in an error with advice for the script.
            # The script is not to blame for an unreadable state, so raise the cause itself.
            cause: BaseException | None = error
            while cause is not None and not isinstance(cause, StateUnavailable):
                cause = cause.__cause__
            if cause is None or cause is error:
                raise
            raise cause from None
        # Wait until all ranks of the node have read the previous stage's snapshot, because each
        # overwrites its share once it trains again.
        if self._handover.snapshot:
            self._handover.wait_for_node(self._config.shm, self._config.position)

    def _begin_in_job(
        self,
        caller: StageCaller,
        parts: Mapping[str, Any],
        elastic: bool,
        given_names: Collection[str],
    ) -> tuple[Stage, SavedStage | None]:
        handover = self._handover
        stages, saving_index, is_resized = self._read_newest_stages(elastic)
        summaries = list(map(self._summarize, stages))
        index = self._find(caller, summaries)
        stage = Stage(
            replace(caller, key=self._next_key(caller)),
            first_job_step=handover.step,
            generators=[name for name, part in parts.items() if is_generator(part)],
            earlier=stages[:index],
        )
        key = stage.caller.key
        stage.must_repeat_step = bool(key.repeat or caller.may_recur or caller.is_computed)
        saved = None
        self._check_order(summaries, index)
        if index is None:
            self._check_fresh_start(stage, summaries)
        else:
            # The adapter reads the arrays of the parts straight into the script's objects.
            saved = stages[index].loaded(parts=False)
            if not given_names or saved.part_names != set(given_names):
                _check_part_names(saved, parts)
            stage.later = stages[index + 1 :]
            stage.saved_steps = saved.steps
            stage.had_finished = saved.finished
            stage.is_replayed = index != saving_index
            handover.resumed.append((index, asdict(key)))
            self._note_guess(stage, summaries, index)
            if saved.finished and self._config.position.rank == 0:
                text = REPLAYED.format(number=stage.number, label=caller.label, steps=saved.steps)
                print(text, file=sys.stderr, flush=True)
        # After a resize, the other stages are slow to read, and a replayed stage rarely needs them.
        if not (stage.is_replayed and is_resized):
            stage.load_others()
        handover.begun.append(asdict(key))
        self._write_handover(StageOutcome.OPEN)
        return stage, saved

    def _check_fresh_start(self, stage: Stage, saved: list[StageSummary]) -> None:
        """Tell the user that a stage gets none of the ``saved`` states. Raises AmbiguousStage."""
        if not saved:
            return
        label = stage.caller.label
        key = stage.caller.key
        waiting = {
            index + 1: other for index, other in enumerate(saved) if index not in self._resumed
        }
        if len(saved) in waiting and saved[-1].key.job != key.job:
            number, other = next(iter(waiting.items()))
            differences = name_differences(key, other.key)
            raise AmbiguousStage(
                AMBIGUOUS.format(number=number, job=other.key.job, differences=differences)
            )
        if any(other.key == key for other in saved):
            remove_record(self._config, name_finished_record(key))
            text = TRAINS_AGAIN.format(label=label)
            self._warn_on_first_rank(EventReason.STARTED_OVER, text, text)
        text = STARTED.format(number=stage.number, label=label, step=self.job_steps)
        self._warn_on_first_rank(EventReason.STAGE_STARTED, f"stage {stage.number}", text)
        for number, other in waiting.items():
            if not other.is_finished:
                differences = name_differences(key, other.key)
                text = NOT_RESUMED.format(
                    number=number, steps=other.steps, label=label, differences=differences
                )
                self._warn_on_first_rank(EventReason.STATE_CHANGED, f"unused {number}", text)

    def _note_guess(self, stage: Stage, saved: list[StageSummary], index: int) -> None:
        """Record why the saved state at ``index`` may be another training's, if it may."""
        if guess := describe_guess(stage.caller, saved, index):
            stage.guess = f"{guess}. {IF_SURE}"
            stage.is_only_later = is_only_later(stage.caller, saved, index)
            stage.must_repeat_step = True
        if not stage.is_only_later and (stage.guess or not saved[index].is_finished):
            self._handover.unproven_guess = stage.guess

    def _check_order(self, saved: list[StageSummary], index: int | None) -> None:
        """Raise AmbiguousStage if the script leaves out a stage on which a guess has counted."""
        begun = [StageKey(**fields) for fields in self._handover.begun]
        skips_twin = any(
            stage.key not in begun and any(map(stage.key.is_twin, begun)) for stage in saved[:index]
        )
        if self._handover.unproven_guess and (index is None or skips_twin):
            raise AmbiguousStage(self._handover.unproven_guess)

    def confirm(self, stage: Stage) -> None:
        """Record that a repeated step has proven the stage's guess, and so all earlier ones."""
        stage.guess = ""
        self._handover.unproven_guess = ""
        self._write_handover(StageOutcome.OPEN)

    def _warn_on_first_rank(self, reason: EventReason, key: str, text: str) -> None:
        if self._config.position.rank == 0:
            self._warn(reason, key, text)

    def _exit_if_stopped(self) -> None:
        if self._handover.outcome == StageOutcome.STOPPED:
            raise SystemExit(0)  # the next stage would build on a half-trained one

    def _read_newest_stages(self, elastic: bool) -> tuple[list[SavedStage], int | None, bool]:
        """Return (all stages, the index of the one that saved them, whether the size has changed).

        They come from the previous stage's snapshot, or else from the state to restore.
        """
        handover = self._handover
        restore = self._config.restore
        position = self._config.position
        assert self._config.shm is not None
        # Ranks may have ended the previous stage with different snapshots, but must read the same.
        if handover.outcome == StageOutcome.FINISHED and position.world_size > 1:
            handover.agree_on_snapshot(self._store, position.world_size)
        if handover.snapshot:
            # Each rank of the node holds a share, so wait until they have all come this far.
            handover.wait_for_node(self._config.shm, position)
            state = read_state(self._config, RestoreConfig(handover.snapshot, Source.MEMORY, None))
        elif restore is not None:
            state = self._open_restored(restore)
        else:
            return [], None, False
        self._restored_state = None
        handover.step = max(handover.step, state.step)
        stages, saving_index = unpack_rank_stages(self._config, state, elastic)
        has_shrunk = len(state.ranks or ()) > position.world_size
        if has_shrunk and any(stage.rank_local.has_own_replica for stage in stages):
            text = DROPS_REPLICAS.format(step=state.step, count=position.world_size)
            self._warn_on_first_rank(EventReason.STATE_CHANGED, DROPS_REPLICAS, text)
        if not handover.snapshot and restore is not None and restore.source_folders is not None:
            _mark_foreign(stages, restore.source_folders)
        if handover.restored is None and not handover.snapshot:
            self._remember_restored(stages)
        # A stage that has made no step here still has the key of the job that saved it.
        for index, key in self._resumed.items():
            if stages[index].key.job != key.job:
                stages[index] = replace(stages[index], key=key)
        # The saving stage has finished if it has ended at the very step of this state.
        is_finished = handover.trained_to == state.step
        stages[saving_index] = replace(stages[saving_index], finished=is_finished)
        return stages, saving_index, bool(state.ranks)

    def _open_restored(self, restore: RestoreConfig) -> RestoredState:
        """Open the state to restore, once the agents have completed and verified it."""
        if self._restored_state is None:
            assert self._config.shm is not None
            # If the state cannot be had, the agent ends this rank.
            while NodeFiles(self._config.shm).restore_pending().exists():
                time.sleep(PENDING_POLL_S)
            # Keep the agent from freeing a checkpoint while a later stage may need it.
            if restore.staged:
                hold_checkpoint(self._config.shm, restore.staged)
            self._restored_state = read_state(self._config, restore)
        return self._restored_state

    # -- the end

    def end(
        self, stage: Stage, job_steps: int, snapshots: LastSnapshots, outcome: StageOutcome
    ) -> None:
        """End a stage after ``job_steps``, and tell the next one where its state is."""
        handover = self._handover
        has_trained = job_steps > stage.first_job_step
        if has_trained:
            handover.fallback = snapshots.regular or handover.snapshot
            handover.snapshot = snapshots.final or handover.snapshot
            handover.agreed = snapshots.agreed
        has_state = has_trained or stage.saved_steps
        is_own = stage.is_only_later or not stage.guess
        if outcome is StageOutcome.FINISHED and has_state and self._config.shm and is_own:
            leave_record(self._config, name_finished_record(stage.caller.key))
            if not stage.is_replayed:
                handover.trained_to = job_steps
        if outcome is StageOutcome.STOPPED:
            handover.stopped_from = handover.step
        handover.step = job_steps
        self._write_handover(outcome)

    def _write_handover(self, outcome: StageOutcome) -> None:
        self._handover.outcome = outcome
        if self._config.shm is not None:
            # Full shared memory must not end training; the next snapshot reports it.
            with contextlib.suppress(OSError):
                self._handover.write(self._config.shm, self._config.position.rank)


def describe_guess(caller: StageCaller, saved: list[StageSummary], index: int) -> str:
    """Return why the saved stage at ``index`` may not be that of ``caller``. Empty if it is."""
    key = saved[index].key
    # A user who starts from another job's state has asked for it.
    if key.job == caller.key.job and key != caller.key and not caller.is_saved_as(key):
        doubt = f"differs in {name_differences(caller.key, key)}"
    elif _is_by_order(caller, saved, index):
        doubt = "differs from others only in its order"
    else:
        return ""
    return UNPROVEN.format(label=caller.label, doubt=doubt)


def is_only_later(caller: StageCaller, saved: list[StageSummary], index: int) -> bool:
    """Return whether nothing but the timestamps in its command casts doubt on that stage."""
    return caller.key.is_later_run(saved[index].key) and not _is_by_order(caller, saved, index)


def _is_by_order(caller: StageCaller, saved: list[StageSummary], index: int) -> bool:
    """Return whether only its order gives ``caller`` a state that this job has saved."""
    key = saved[index].key
    has_twin = any(other.key != key and other.key.is_twin(key) for other in saved)
    return key.job == caller.key.job and (has_twin or caller.may_recur)


def _check_part_names(saved: SavedStage, parts: Mapping[str, Any]) -> None:
    if saved.part_names != set(parts):
        raise StateError(
            f"restore: step {saved.steps} has the parts {sorted(saved.part_names)}, "
            f"but the script passes {sorted(parts)}. Pass the same parts"
        )


def _mark_foreign(stages: list[SavedStage], folders: list[str]) -> None:
    """Record from which folders the state of ``start_from`` may name files, and drop its modes."""
    for stage in stages:
        stage.rank_local.attached.pop("modes", None)  # it may have ended with a validation
        # An empty list marks a state from outside the project. It may name no folder, even after
        # it has passed through one of the project's jobs.
        if stage.rank_local.attached.get(SOURCE_FOLDERS) != []:
            stage.rank_local.attached[SOURCE_FOLDERS] = folders
