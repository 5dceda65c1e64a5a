"""Leads one rank through the stages of its job.

It finds the state of each stage, and hands the states of all on to the next one.

- Each snapshot holds all stages. The "saving" stage is the one that was training when it was taken.
- A stage is "replayed" if a later stage has saved the state, so that the script only passes
  through.
- A "key" identifies a stage by hashes of its command, its place in the script, the values of the
  loops around that place, and its trainer's hyperparameters. A stage that the user has named has no
  place. "Siblings" are stages from the same place, such as the trials of a search.
- A stage is "automatic" if neither the script nor the job has asked for its snapshots.
- In the handover, ``used`` has the indices of the stages that have begun since the restart, and
  ``restored`` has the key and steps of each stage in the restored state. ``step`` counts the steps
  of all stages. ``snapshot`` is the step of the snapshot that the next stage reads, or 0 for the
  restored state. If ranks differ in it, they all read ``fallback``.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import astuple, replace
from typing import Any

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import RankConfig, RestoreConfig
from keepstep.protocol.report import Source
from keepstep.rank.stages.caller import NAME_VARIABLE, StageCaller, find_caller
from keepstep.rank.stages.handover import (
    UNSAVED,
    StageHandover,
    StageOutcome,
    has_finished,
    has_finished_in_parent,
    hold_checkpoint,
    note_finished,
    read_handover,
)
from keepstep.rank.stages.restore import read_state, unpack_rank_stages
from keepstep.reasons import EventReason
from keepstep.snapshot.reading.reader import RestoredState
from keepstep.state.parts import is_generator
from keepstep.state.rank_local import RankLocalState
from keepstep.state.saved_stages import SOURCE_FOLDERS, SavedStage, pack_stages, unpack_stages
from keepstep.state.stage_hyperparameters import HyperparameterHashes, find_differences
from keepstep.state.stage_keys import (
    StageKey,
    find_stage,
    guess_stage,
    has_same_origin,
    may_take_finished,
    may_take_newest,
)
from keepstep.state.tree import StateError, StateUnavailable

PENDING_POLL_S = 0.002
MAX_AUTOMATIC_STAGES = 10  # from one place. Each snapshot holds them all
BROKEN_OFF = (
    "keepstep.start: an earlier process of this rank failed or was killed during training, "
    "but the job's shell script went on. "
    "Put `set -e` at the top of that script, so that KeepStep sees the failure and can resume"
)
STARTED = "Stage {number} ({label}) starts after step {step} of the job"
REPLAYED = (
    "Stage {number} ({label}) finished before the restart. "
    "It gets its final state back, from its step {steps}"
)
NOT_RESUMED = (
    "Stage {old} had not finished at its step {steps}, "
    "but the script went on with another command, place or loop value, "
    "or with other hyperparameters ({label}). "
    "So this is a new stage, and it starts from scratch. "
    "If it is the same training, give it a name with the variable " + NAME_VARIABLE
)
GUESSED = (
    "The command of stage {number} ({label}) differs from before the restart. "
    "KeepStep takes it for the same training, and resumes its step {steps}. "
    "If it is another one, the result is wrong. Give each stage a name with the variable "
    + NAME_VARIABLE
)
AMBIGUOUS = (  # an incident shows 300 characters
    "restore: stage {number} of {job} had another command or place, so its state may belong to "
    "another training. Keep both as they were. To continue a job's only training anyway, use "
    f"`start_from`. If it has several, name each with {NAME_VARIABLE} from the start"
)
TRAINS_AGAIN = (
    "Stage {number} ({label}) had finished at its step {steps}, "
    "but it trains on after the restart. Unless you raised its length, the result differs. "
    "Check the condition that ends its loop before each step, "
    "and base it on `run.steps` and the parts"
)
AFTER_FAILURE = (
    "The training at {failed} failed, but the job went on with the one at {label}. "
    "If that needs the first one's result, it may be wrong. "
    "To stop at a failure, put `set -e` into your shell script"
)
DROPS_REPLICAS = (
    "Each rank had its own weights at step {step}, and the job now has fewer ranks. "
    "Training goes on without the replicas of the ranks from {count} on. "
    "If you need them, run the job with its old size from an earlier checkpoint"
)
_NAME_IT = f"Give each training a name with the variable {NAME_VARIABLE}, or use a sweep"
OTHER_TRIAL = (
    "The training at {label} has other hyperparameters than the saved one ({names}), "
    "so it does not get that state. To resume, choose the same values at each start. "
    "If it is the same training, give it a name with the variable " + NAME_VARIABLE
)
OTHER_VALUES = (
    "The training at {label} gets a state that was trained with other hyperparameters ({names}). "
    "If it is another trial of a search, its result is wrong. " + _NAME_IT
)
BY_ORDER = (
    "The script trains several times, and the training at {label} gets a state from before the "
    "restart. KeepStep cannot compare all of its data and settings. "
    "If the script has chosen others this time, its result is wrong. " + _NAME_IT
)


class TooManyTrainings(StateError):
    """Snapshots would grow without end, and the script has not asked for them."""


class AmbiguousStage(StateError):
    """The state that another job has saved may belong to another training."""


def read_pending_keys(config: RankConfig) -> list[StageKey]:
    """Return the keys of the restored stages that no process has begun yet.

    Any process of the rank may call this, not only the one that has claimed the rank's snapshots.
    Raises StateError.
    """
    if config.restore is None or config.shm is None:
        return []
    handover = read_handover(config.shm, config.position.rank, config.position.generation)
    # No process of this rank has listed the restored stages yet, so read the state itself.
    if handover is None or handover.restored is None:
        stages = StageSequence.take_over_or_exit(
            config, started_at=0.0, store=None, warn=lambda *_: None
        )
        return stages.read_keys()
    return [
        StageKey(*fields)
        for index, (fields, _, _) in enumerate(handover.restored)
        if index not in handover.used
    ]


class StageSequence:
    """The sequence of a rank's stages (trainings), which may span several processes.

    A restart runs the script from the top, so each stage must find its own saved state by its key.
    The handover tells the next stage how far the rank has come. ``store`` is the adapter's, and
    ``warn`` is ``RankReporter.warn``.
    """

    def __init__(
        self,
        config: RankConfig,
        handover: StageHandover,
        store: Any,
        warn: Callable[[EventReason, str, str], None],
    ) -> None:
        self._config = config
        self._store = store
        self._warn = warn
        self._handover = handover
        self._restored_state: RestoredState | None = None  # read early, for ``expected_steps``
        # All stages of the job, but the current one without its state. Empty between stages.
        self._stages: list[SavedStage] = []
        self._current_index = 0
        # False if a later stage has saved the state that the current one began with.
        self._has_saved_newest_state = True
        self._is_resized = False  # another number of ranks saved that state
        self.caller = StageCaller(StageKey(""), "", frozenset())
        self.upcoming = HyperparameterHashes()  # the next stage's trainer sets them
        self.is_automatic = False  # ``HyperparameterHashes.is_automatic`` of the current stage

    @classmethod
    def take_over_or_exit(
        cls,
        config: RankConfig,
        started_at: float,
        store: Any,
        warn: Callable[[EventReason, str, str], None],
    ) -> StageSequence:
        """Continue where this rank's previous process has left off, if there was one.

        ``started_at`` is when the rank was started. A handover with another time is left over from
        another start, so we ignore it. Raises StateError if an earlier stage broke off, and
        SystemExit if it was stopped.
        """
        shm = config.shm
        position = config.position
        handover = read_handover(shm, position.rank, position.generation) if shm else None
        if handover is None or handover.started_at != started_at:
            handover = StageHandover(position.generation, started_at)
        # The previous process has died in the middle of its stage.
        if handover.outcome == StageOutcome.OPEN:
            raise StateError(BROKEN_OFF)
        stages = cls(config, handover, store, warn)
        stages._exit_if_stopped()
        return stages

    @property
    def job_steps(self) -> int:
        """The job's step when the newest stage began or ended."""
        return self._handover.step

    @property
    def number(self) -> int:
        """The number of the current stage, from 1."""
        return self._current_index + 1

    @property
    def has_other_stages(self) -> bool:
        return len(self._stages) > 1

    @property
    def is_replayed(self) -> bool:
        """Whether the script only passes through, because a later stage saved the newest state."""
        return not self._has_saved_newest_state

    @property
    def others_are_elastic(self) -> bool:
        return all(
            stage.rank_local.elastic
            for index, stage in enumerate(self._stages)
            if index != self._current_index
        )

    @property
    def begun_count(self) -> int:
        """The number of stages that have begun in this start. All ranks count alike."""
        return len(self._handover.used)

    @property
    def restored_steps(self) -> int:
        """The saved steps of the current stage, or of the next one if none has begun."""
        return self._stages[self._current_index].steps if self._stages else self.expected_steps()

    def expected_steps(self) -> int:
        """Return how many steps the stage that begins next had made before the restart.

        Unlike ``begin``, this does not wait for other ranks.
        """
        handover = self._handover
        restore = self._config.restore
        if restore is None:
            return 0
        try:
            saved_keys = self.read_keys()
        except StateError:  # ``StageSequence.begin`` reports it
            return restore.step
        assert handover.restored is not None
        caller = self._find_caller()
        # The script asks on another line than where it will call ``run.restore``. So compare the
        # saved keys as if their stages had begun on this line.
        moved_keys = [caller.move_here(key) for key in saved_keys]
        index, _ = self._find_saved_stage(caller, moved_keys, saved_keys)
        if index is None:
            return 0
        _, steps, _ = handover.restored[index]
        return steps

    def read_unfinished(self) -> list[SavedStage]:
        """Return the restored stages that come after all stages that have begun since the restart.

        Return none if the saving stage has finished. Raises StateError.
        """
        stages, saving_index = self._peek_restored_stages()
        if self._has_finished(stages[saving_index].key):
            return []
        last_begun = max(self._handover.used, default=UNSAVED)  # UNSAVED is -1
        return stages[last_begun + 1 :]

    def skip(self, key: StageKey) -> None:
        """Pass over the restored stage with this key.

        Later snapshots still hold its state. Raises StateError.
        """
        for index, saved in enumerate(self.read_keys()):
            if saved == key and index not in self._handover.used:
                self._handover.used.append(index)
                self._write_handover(self._handover.outcome)
                return

    def read_keys(self) -> list[StageKey]:
        """Return the keys of the restored stages. Raises StateError."""
        if self._handover.restored is None and self._config.restore:
            self._remember_restored(*self._peek_restored_stages())
        return [StageKey(*fields) for fields, _, _ in self._handover.restored or ()]

    def _peek_restored_stages(self) -> tuple[list[SavedStage], int]:
        """Return the restored stages, not adapted to a resize, and the index of the saving one."""
        assert self._config.restore is not None
        state = self._read_restored(self._config.restore)
        return unpack_stages(state.step, state.shared, self._own_tree(state))

    @contextlib.contextmanager
    def begin(self, parts: Mapping[str, Any], elastic: bool) -> Iterator[SavedStage | None]:
        """Begin the next stage, and yield its saved state if it has one.

        Read the arrays of its parts before the block ends. Raises StateError, and SystemExit if the
        job is being stopped.
        """
        try:
            yield self._begin_next_stage(parts, elastic)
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
        if self._handover.snapshot and self._config.shm:
            self._handover.wait_for_node(self._config.shm, self._config.position)

    def _begin_next_stage(self, parts: Mapping[str, Any], elastic: bool) -> SavedStage | None:
        """Make the caller's stage the current one, and return its saved state, or None if new.

        It finds the stage among the saved ones by its key, records in the handover that it has
        begun, and warns if the match is doubtful. Raises StateError.
        """
        self._exit_if_stopped()
        if self._config.shm is None:
            return None
        self.caller = self._find_caller()
        handover = self._handover
        stages, saving_index = self._read_newest_stages(elastic)
        keys = [stage.key for stage in stages]
        index, is_guess = self._find_saved_stage(self.caller, keys, keys)
        if index is not None and self._is_ambiguous(index, keys):
            raise AmbiguousStage(AMBIGUOUS.format(number=index + 1, job=keys[index].job))
        # What a trainer has announced in ``upcoming`` applies only to this stage.
        self.is_automatic = self.upcoming.is_automatic
        self.upcoming = HyperparameterHashes()
        # Leave the arrays of the parts unread: the adapter reads them into the script's objects.
        saved = None if index is None else stages[index].loaded(parts=False)
        self._current_index = len(stages) if index is None else index  # a new stage comes last
        self._has_saved_newest_state = index in (None, saving_index)
        generators = [name for name, part in parts.items() if is_generator(part)]
        # ``pack`` adds the current stage's state to each snapshot, so the list needs none.
        placeholder = SavedStage(
            self.caller.key,
            steps=saved.steps if saved else 0,
            generators=generators,
            shared={},
            rank_local=RankLocalState(),
            finished=bool(saved and saved.finished),
        )
        self._stages = [
            *stages[: self._current_index],
            placeholder,
            *stages[self._current_index + 1 :],
        ]
        handover.used.append(self._current_index)
        # An earlier training of this rank has failed, and the job's shell script has gone on.
        if handover.failed_label:
            text = AFTER_FAILURE.format(failed=handover.failed_label, label=self.caller.label)
            self._warn(EventReason.STATE_CHANGED, AFTER_FAILURE, text)
        if saved is None and self.is_automatic:
            self._check_new_trial()
        # Load the other stages, because each snapshot must hold them. They are large if the number
        # of ranks has changed. In that case a replayed stage, which rarely takes a snapshot, puts
        # off the loading until its first step.
        if self._has_saved_newest_state or not self._is_resized:
            self._stages = [stage.loaded() for stage in self._stages]
        self._write_handover(StageOutcome.OPEN)
        if saved is not None:
            saved_part_names = set(saved.shared) | set(saved.rank_local.parts)
            if saved_part_names != set(parts):
                raise StateError(
                    f"restore: step {saved.steps} has the parts {sorted(saved_part_names)}, "
                    f"but the script passes {sorted(parts)}. Pass the same parts"
                )
        if is_guess:
            self._warn_for_stage(EventReason.STATE_CHANGED, GUESSED)
        self._announce_stage(saved)
        return saved

    def _find_caller(self) -> StageCaller:
        """Return the script's place with the next stage's hyperparameters in its key."""
        caller = find_caller()
        if not caller.key.place:  # the stage has a name, which alone identifies it
            return caller
        return replace(caller, key=replace(caller.key, hyperparameters=self.upcoming.hashes))

    def _find_siblings(self, key: StageKey) -> dict[int, StageKey]:
        """Return the keys of the other stages with the same origin, by index."""
        return {
            index: stage.key
            for index, stage in enumerate(self._stages)
            if index != self._current_index and has_same_origin(key, stage.key)
        }

    def _check_new_trial(self) -> None:
        """Warn if the current stage starts from scratch, although a saved state may belong to it.

        We look at each sibling that has the same command, and warn in two cases:

        - The sibling has begun with a restored state. It got that state only because it came
          first, so the state may really be the current stage's.
        - The sibling has not begun, and only its hyperparameters differ. So it may be the current
          training with changed values.

        Raises TooManyTrainings.
        """
        key = self.caller.key
        siblings = self._find_siblings(key)
        for index, other in siblings.items():
            if key.command != other.command:
                continue
            if index in self._handover.used:
                was_restored = index < len(self._handover.restored or ())
                if was_restored:  # only now do we know that this place trains several times
                    self._warn_for_place(BY_ORDER)
            elif key.loops == other.loops:
                names = find_differences(key.hyperparameters, other.hyperparameters)
                if names:
                    self._warn_for_place(OTHER_TRIAL, names)
        if len(siblings) >= MAX_AUTOMATIC_STAGES:
            raise TooManyTrainings(
                f"snapshots already hold {MAX_AUTOMATIC_STAGES} trainings from this place in the "
                "script"
            )

    def warn_if_doubtful(self, saved: SavedStage, changed_settings: list[str]) -> None:
        """Warn if the state that the current stage has loaded may be that of another trial.

        A script that searches hyperparameters may begin many trainings from the same place.
        """
        key = self.caller.key
        siblings = self._find_siblings(saved.key).values()
        is_named = not key.place
        # A name identifies a stage beyond doubt. After a change in the number of ranks, we do not
        # compare either.
        if is_named or self._is_resized:
            return
        changed_hyperparameters = find_differences(key.hyperparameters, saved.key.hyperparameters)
        changed_names = changed_hyperparameters or changed_settings
        # A retry, which is another job, changes values on purpose.
        is_same_job = bool(key.job) and key.job == saved.key.job
        # The first step reports changed settings anyway, but this stage may not make one.
        may_not_train = bool(siblings) or (is_same_job and self._has_finished(saved.key))
        # OTHER_VALUES warns that values have changed. BY_ORDER warns that we have seen no such
        # change, but that only the order of the trainings has matched this stage with its state.
        if (changed_hyperparameters and is_same_job) or (changed_names and may_not_train):
            self._warn_for_place(OTHER_VALUES, changed_names)
        elif self.is_automatic:
            # This training may build on the result of a new stage that ran before it.
            follows_new_stage = self._current_index < max(self._handover.used)
            is_in_unkeyed_loop = bool(self.caller.loops) and not key.loops
            # In a loop whose values are not in the key, all trials look alike. If the script skips
            # the trial that has finished, the next trial gets that one's state.
            may_be_next_trial = is_in_unkeyed_loop and self._has_finished(saved.key)
            shares_command = any(other.command == saved.key.command for other in siblings)
            if follows_new_stage or may_be_next_trial or shares_command:
                self._warn_for_place(BY_ORDER)
        elif saved.key in siblings or self.caller.hides_loops:  # only its order identifies it
            self._warn_for_place(BY_ORDER)

    def _warn_for_place(self, template: str, names: Sequence[str] = ()) -> None:
        """Warn that the stage may have the wrong state. ``names`` are the settings that differ.

        The user gets each ``template`` only once for each place in the script.
        """
        self._warn(
            EventReason.STATE_CHANGED,
            self.caller.key.place + template,
            template.format(label=self.caller.label, names=", ".join(names)),
        )

    def first_step(self) -> None:
        """Note that the current stage has made its first step in this process.

        Its state is now the newest, so the stage no longer counts as replayed, and we drop the
        restored state. A script without ``run.restore`` calls this too, and has no stages.
        """
        if self.is_replayed and self._is_resized:  # ``begin`` has not loaded the other stages
            self._stages = [stage.loaded() for stage in self._stages]
        self._restored_state = None
        self._has_saved_newest_state = True
        # A stage that had finished before the restart should have nothing left to train.
        if self._stages and self._stages[self._current_index].finished:
            self._warn_for_stage(EventReason.LOOP_STARTS_OVER, TRAINS_AGAIN)

    def pack(
        self, shared: dict[str, Any], rank_local: RankLocalState, steps: int
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the trees of a snapshot, from those of the current stage after ``steps`` steps."""
        stages = self._stages.copy()
        current = self._stages[self._current_index]
        stages[self._current_index] = SavedStage(
            current.key, steps, current.generators, shared, rank_local
        )
        return pack_stages(stages, self._current_index)

    def end(
        self, job_steps: int, regular: int, last: int, stopped: bool, agreed: int | None
    ) -> None:
        """End the current stage, and record in the handover which snapshot holds its state.

        ``regular`` is the job's step of the last snapshot that the training loop took, and ``last``
        that of the snapshot with the stage's final state. 0 means that there is none. ``stopped``:
        the job is being stopped. ``agreed``: if ranks may skip different snapshots, a step that all
        of them have had. It then takes the place of ``fallback``.
        """
        handover = self._handover
        shm = self._config.shm
        # The list is empty if no stage has begun, as in a script without ``run.restore``.
        if self._stages:
            has_trained = job_steps > handover.step
            if has_trained:
                handover.fallback = regular or handover.snapshot
                handover.snapshot = last or handover.snapshot
                handover.agreed = agreed
            # The next stage compares ``trained_to`` with the step of the snapshot that it reads, to
            # tell whether that snapshot holds this stage's final state.
            if self._has_saved_newest_state and (has_trained or self.restored_steps):
                handover.trained_to = job_steps
            if self.is_automatic and job_steps == handover.step and not self.restored_steps:
                # The trainer has failed before its first step, for example for lack of memory. No
                # snapshot holds this stage, so free its index for the next one.
                handover.used[-1] = UNSAVED
            elif shm is not None and not stopped:
                # The last snapshot cannot say that the stage has finished, so tell later restarts.
                with contextlib.suppress(OSError):
                    note_finished(shm, self.caller.key)
            if stopped:
                handover.stopped_from = handover.step
        handover.step = job_steps
        self._stages = []
        self._has_saved_newest_state = True
        self._write_handover(StageOutcome.STOPPED if stopped else StageOutcome.FINISHED)

    def note_failure(self) -> None:
        """Make the next stage warn that the current one has failed. Call it before ``abandon``."""
        self._handover.failed_label = self.caller.label

    def abandon(self, job_steps: int, snapshot: int, agreed: int | None) -> None:
        """End the current stage, although its training goes on without snapshots.

        ``snapshot`` is the job's step of its newest snapshot, or 0. ``agreed``: if ranks may skip
        different snapshots, a step that all of them have had. It then takes the place of
        ``fallback``.
        """
        handover = self._handover
        if not self._stages:
            return
        if snapshot:
            handover.fallback = snapshot
            handover.snapshot = snapshot
            handover.agreed = agreed
        elif not self.restored_steps:
            # No snapshot holds this stage, so free its index for the next one.
            handover.used[-1] = UNSAVED
        handover.step = job_steps
        self._stages = []
        self._has_saved_newest_state = True
        self._write_handover(StageOutcome.FINISHED)

    def _find_saved_stage(
        self, caller: StageCaller, keys: list[StageKey], saved_keys: list[StageKey]
    ) -> tuple[int | None, bool]:
        """Return (the index of the saved stage that ``caller`` continues, whether it is a guess).

        The index is None for a new stage. ``keys`` are compared with the caller's. They are the
        ``saved_keys``, perhaps moved to the caller's place.
        """
        index = find_stage(caller.key, keys, self._handover.used)
        if index is not None:
            saved = saved_keys[index]
            is_own_finished = saved.job == caller.key.job and self._was_finished(index, saved)
            if is_own_finished and not may_take_finished(caller.key, saved):
                return None, False
            return index, False
        world_size = self._config.position.world_size
        # No key matches. Unless other hyperparameters rule a state out, try again without them.
        if caller.key.hyperparameters and not self.upcoming.must_match(world_size):
            looser_key = replace(caller.key, hyperparameters="")
            return self._find_saved_stage(replace(caller, key=looser_key), keys, saved_keys)
        # As a last resort, take the next saved stage if only its command differs.
        index = guess_stage(caller.key, keys, self._handover.used)
        # Accept a guess only for the last stage, and only if that has not finished.
        if index == len(keys) - 1 and not self._was_finished(len(keys) - 1, saved_keys[-1]):
            return index, True
        return None, False

    def _is_ambiguous(self, index: int, keys: list[StageKey]) -> bool:
        """Whether another job has saved the stage ``index``, perhaps for another training."""
        key = self.caller.key
        saved = keys[index]
        restore = self._config.restore
        shm = self._config.shm
        if restore is None or shm is None or saved.job == key.job:
            return False
        if len(keys) == 1 and not restore.is_retry:  # ``start_from`` names this very state
            return False
        # Only an unchanged shell script can have skipped its newest stage without the user knowing.
        may_be_skipped = key.shell == saved.shell and has_finished_in_parent(shm, saved, key.job)
        if may_be_skipped or self._was_finished(index, saved):
            return not may_take_finished(key, saved)
        return not may_take_newest(key, saved)

    def _was_finished(self, index: int, key: StageKey) -> bool:
        """Whether the restored state or a later record says that a saved stage has finished."""
        finished = [is_finished for _, _, is_finished in self._handover.restored or ()]
        return (index < len(finished) and finished[index]) or self._has_finished(key)

    def _own_tree(self, state: RestoredState) -> Any:
        """Return this rank's rank-local tree, or after a resize that of a matching old rank."""
        if state.ranks:
            return state.ranks[self._config.position.rank % len(state.ranks)]
        return state.own

    def _has_finished(self, key: StageKey) -> bool:
        return self._config.shm is not None and has_finished(self._config.shm, key)

    def _exit_if_stopped(self) -> None:
        if self._handover.outcome == StageOutcome.STOPPED:
            raise SystemExit(0)  # the next stage would build on a half-trained one

    def _read_newest_stages(self, elastic: bool) -> tuple[list[SavedStage], int | None]:
        """Return the newest state of all stages, and the index of the stage that has saved it.

        It comes from the previous stage's snapshot, or else from the state to restore. Without
        either, return ([], None).
        """
        handover = self._handover
        restore = self._config.restore
        # Ranks may have ended the previous stage with different snapshots, but must read the same.
        if handover.outcome == StageOutcome.FINISHED and self._config.position.world_size > 1:
            handover.agree_on_snapshot(self._store, self._config.position.world_size)
        if handover.snapshot:
            state = self._read_handed_over(handover.snapshot)
        elif restore is not None:
            state = self._read_restored(restore)
        else:
            handover.restored = []
            return [], None
        self._restored_state = None
        handover.step = max(handover.step, state.step)
        # ``state.ranks`` is set only if another number of ranks has saved the state.
        self._is_resized = bool(state.ranks)
        stages, saving_index = unpack_rank_stages(self._config, state, elastic)
        position = self._config.position
        # If each old rank had its own weights, those of the ranks that are gone get lost.
        has_shrunk = len(state.ranks or ()) > position.world_size
        if (
            position.rank == 0
            and has_shrunk
            and any(stage.rank_local.has_own_replica for stage in stages)
        ):
            text = DROPS_REPLICAS.format(step=state.step, count=position.world_size)
            self._warn(EventReason.STATE_CHANGED, DROPS_REPLICAS, text)
        # With ``start_from`` in its spec, a job starts from another job's state. That state may
        # name files, such as its best model. Record from which folders they may be copied.
        if not handover.snapshot and restore is not None and restore.source_folders is not None:
            for stage in stages:
                # An empty list marks a state that came from outside the project. It may name no
                # folder, even after it has passed through one of the project's jobs.
                if stage.rank_local.attached.get(SOURCE_FOLDERS) != []:
                    stage.rank_local.attached[SOURCE_FOLDERS] = restore.source_folders
        if handover.restored is None:
            self._remember_restored(stages, saving_index)
        # The saving stage has finished if it has ended at the very step of this state.
        stages[saving_index] = replace(
            stages[saving_index], finished=handover.trained_to == state.step
        )
        return stages, saving_index

    def _read_restored(self, restore: RestoreConfig) -> RestoredState:
        """Open the state to restore, once the agents have completed and verified it."""
        if self._restored_state is None:
            assert self._config.shm is not None
            # If the state cannot be had, the agent ends this rank.
            while NodeFiles(self._config.shm).restore_pending().exists():
                time.sleep(PENDING_POLL_S)
            # The state is a checkpoint that the agent has copied into shared memory. Keep it from
            # being freed while a later stage may need it.
            if restore.staged:
                hold_checkpoint(self._config.shm, restore.staged)
            self._restored_state = read_state(self._config, restore)
        return self._restored_state

    def _read_handed_over(self, step: int) -> RestoredState:
        """Read a snapshot of this generation. Each rank of the node holds a share of it."""
        shm = self._config.shm
        position = self._config.position
        assert shm is not None
        # We read the shares of the node's other ranks too, so wait until they have come this far.
        self._handover.wait_for_node(shm, position)
        return read_state(self._config, RestoreConfig(step, Source.MEMORY, staged=None))

    def _remember_restored(self, stages: list[SavedStage], saving_index: int) -> None:
        self._handover.restored = [
            (list(astuple(stage.key)), stage.steps, stage.finished or index < saving_index)
            for index, stage in enumerate(stages)
        ]

    def _announce_stage(self, saved: SavedStage | None) -> None:
        """On rank 0, tell the user about a replayed or a new stage, and about any that it skips."""
        if self._config.position.rank > 0:
            return
        if saved is not None and saved.finished:
            print(f"keepstep: {self._format_for_stage(REPLAYED)}", flush=True)
        elif saved is None and self.has_other_stages:
            self._warn_for_stage(EventReason.STAGE_STARTED, STARTED)
            # Warn about each saved stage that has neither finished nor been resumed.
            for index, stage in enumerate(self._stages):
                if index in self._handover.used or stage.finished or self._has_finished(stage.key):
                    continue
                text = NOT_RESUMED.format(old=index + 1, steps=stage.steps, label=self.caller.label)
                self._warn(EventReason.STATE_CHANGED, f"stage {index}", text)

    def _warn_for_stage(self, reason: EventReason, template: str) -> None:
        self._warn(reason, f"stage {self.number}", self._format_for_stage(template))

    def _format_for_stage(self, template: str) -> str:
        return template.format(
            number=self.number,
            label=self.caller.label,
            step=self.job_steps,
            steps=self._stages[self._current_index].steps,
        )

    def _write_handover(self, outcome: StageOutcome) -> None:
        self._handover.outcome = outcome
        if self._config.shm is not None:
            # Full shared memory must not end training; the next snapshot reports it.
            with contextlib.suppress(OSError):
                self._handover.write(self._config.shm, self._config.position.rank)
