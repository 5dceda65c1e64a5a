"""How a snapshot holds the stages of its job, and which of them a training gets. PURE.

A stage is one of a job's trainings. Their order does not identify them, because scripts skip those
whose output exists. So each has a key.

A snapshot has two trees: the shared one is equal on all ranks, and the own one belongs to this
rank. The current stage fills both as if it were the only one. Under the key STAGES, the own tree
has a row for each stage, and the shared tree has each stage's shared state. Both have None for the
state of the current stage.

``RankLocalState`` is what belongs to one rank, and says what a resize does with each field.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, NamedTuple

from keepstep.older_data import stage_keys, trainer_states
from keepstep.state.saved_arrays import load_tree

REBUILT = {"resize": "rebuild"}  # ``adapt_local_state`` builds it from the values of all ranks
COPIED = {"resize": "copy"}  # each rank takes the value of one saved rank
DROPPED = {"resize": "drop"}  # it goes back to its default
REFUSED = {"resize": "refuse"}  # a resize fails unless it is empty


@dataclass
class RankLocalState:
    """The state that belongs to one rank.

    The field names are keys in checkpoints, so never rename one. A new field needs an empty
    default, which older checkpoints get.
    """

    parts: dict[str, Any] = field(default_factory=dict, metadata=REBUILT)
    random: dict[str, Any] = field(default_factory=dict, metadata=REBUILT)  # the global generators
    # An open accumulation window. Only checkpoints of release 0.3 have one.
    window: dict[str, Any] = field(default_factory=dict, metadata=REFUSED)
    # The order of DDP's gradient buckets, by part.
    buckets: dict[str, Any] = field(default_factory=dict, metadata=DROPPED)
    # Parts that all ranks take from rank 0 in a resize.
    lead: list[str] = field(default_factory=list, metadata=DROPPED)
    # Flags that training has changed.
    requires_grad: dict[str, dict[str, bool]] = field(default_factory=dict, metadata=COPIED)
    # By part, the tensors that were on an accelerator.
    on_device: dict[str, Any] = field(default_factory=dict, metadata=COPIED)
    # See ``OriginalArrays``.
    replaced: dict[str, list[str]] = field(default_factory=dict, metadata=COPIED)
    elastic: bool = field(default=False, metadata=DROPPED)  # the script passed elastic=True
    # See ``Training.attach``.
    attached: dict[str, Any] = field(default_factory=dict, metadata=COPIED)
    nonfinite_since: int = field(default=0, metadata=DROPPED)  # see ``MetricPublisher``
    # By part, what an export needs to know about its adapter.
    lora: dict[str, str] = field(default_factory=dict, metadata=DROPPED)
    # By part, what an export needs to know about its model from transformers.
    pretrained: dict[str, str] = field(default_factory=dict, metadata=DROPPED)
    # By part, the fingerprints of the frozen weights that are left out. See ``BaseWeights``.
    base_weights: dict[str, dict[str, list[Any]]] = field(default_factory=dict, metadata=COPIED)
    # Replicas differ, so the own tree holds the shared state too.
    has_own_replica: bool = field(default=False, metadata=COPIED)
    # The DDP modules that skip their next copy of rank 0's buffers.
    unsynced: list[str] = field(default_factory=list, metadata=DROPPED)
    # The keys that a later version has added.
    unknown: dict[str, Any] = field(default_factory=dict, metadata=REFUSED)

    @classmethod
    def from_tree(cls, tree: dict[str, Any]) -> RankLocalState:
        """Undo ``tree``. Keys that this version does not know go into ``unknown``."""
        unknown = {key: value for key, value in tree.items() if key not in _KEYS}
        return cls(**{key: tree[key] for key in _KEYS if key in tree}, unknown=unknown)

    def tree(self) -> dict[str, Any]:
        """Return this state as the dict that is saved.

        It always has ``parts`` and ``random``. Other fields are left out if they are empty, and get
        their default when they are loaded. Keys from a later version are passed on unchanged.
        """
        return (
            {"parts": self.parts, "random": self.random}
            | {key: value for key in _KEYS if (value := getattr(self, key))}
            | self.unknown
        )


# What a resize does with each field. The import fails if a field does not say that.
ON_RESIZE = {each.name: each.metadata["resize"] for each in fields(RankLocalState)}
_KEYS = [name for name in ON_RESIZE if name != "unknown"]


_WORDS = {
    "command": "its name, command or variables",
    "place": "the code that calls it",
    "loops": "its loop values",
    "hyperparameters": "its hyperparameters",
}


@dataclass(frozen=True)
class StageKey:
    """Identifies a stage across restarts. The texts are hashes, because a command may hold secrets.

    A named stage has its name as ``command``, and no place. The fields from ``job`` on describe the
    stage, but are no part of its identity.
    """

    command: str = ""  # with the variables that a shell script has set
    place: str = ""  # the statements that have led to ``run.restore``
    loops: str = ""  # the values of the loops around that place
    hyperparameters: str = ""  # of a trainer
    repeat: int = 0  # how many earlier stages of this start agree in all of the above
    job: str = field(default="", compare=False)
    # The command up to its first option. Empty unless it is the job's own command.
    script: str = field(default="", compare=False)
    # The hash of the repr names stored records, so it lacks the next two.
    timeless_command: str = field(default="", compare=False, repr=False)  # without timestamps
    loop_lengths: str = field(default="", compare=False, repr=False)  # of loops over an index

    def has_shifted(self, saved: StageKey) -> bool:
        """Whether an index may mean another training now, as in a list of those still to do."""
        return self.job == saved.job and saved.loop_lengths not in ("", self.loop_lengths)

    def is_twin(self, other: StageKey) -> bool:
        """Whether at most their order tells the two stages apart."""
        return replace(other, repeat=self.repeat) == self

    def is_later_run(self, saved: StageKey) -> bool:
        """Whether the two differ only in timestamps that each start has put into the command."""
        has_timestamp = self.timeless_command not in ("", self.command)
        # Keys of release 0.4 lack that hash.
        is_same_command = has_timestamp and saved.timeless_command in ("", self.timeless_command)
        return is_same_command and replace(self, command=saved.command) == saved

    def after(self, earlier: Collection[StageKey]) -> StageKey:
        """Return the key that this stage gets if the ``earlier`` ones have begun before it."""
        return replace(self, repeat=sum(replace(key, repeat=0) == self for key in earlier))


class StageSummary(NamedTuple):
    """A saved stage without its state."""

    key: StageKey
    steps: int
    is_finished: bool
    # False if a training without snapshots has run before it, or at the same time.
    was_first: bool = True


def find_saved_stage(
    key: StageKey, saved: Sequence[StageSummary], is_first: bool, is_retry: bool
) -> int | None:
    """Return the index of the saved stage that ``key`` continues, or None if there is none.

    ``is_first``: no other stage has begun in this start. ``is_retry`` says whether a state of
    another job comes from a retry, or from ``start_from``.
    """
    for index, stage in reversed(list(enumerate(saved))):  # a stage may have trained again
        if stage.key == key and not key.has_shifted(stage.key):
            return index
    if is_first and len(saved) == 1 and _continues_only_stage(key, saved[0], is_retry):
        return 0
    return None


def _continues_only_stage(key: StageKey, only: StageSummary, is_retry: bool) -> bool:
    """Whether a job's first stage gets the only saved state, although its key differs."""
    is_other_job = key.job != only.key.job
    if is_other_job and not is_retry:
        return True
    is_other_iteration = key.loops and only.key.loops and key.loops != only.key.loops
    has_other_name = not key.place and not only.key.place
    if is_other_iteration or key.has_shifted(only.key) or has_other_name or not only.was_first:
        return False
    return _is_retry_of_script(key, only.key) or not only.is_finished


def _is_retry_of_script(key: StageKey, saved: StageKey) -> bool:
    """Return whether another job runs the same script directly, with other options or settings."""
    is_same_script = bool(key.script) and key.script == saved.script
    is_other_call = key.command == saved.command and key.place != saved.place
    return key.job != saved.job and is_same_script and not is_other_call


def name_differences(key: StageKey, other: StageKey) -> str:
    """Return in what two stages differ, such as "its loop values and its hyperparameters"."""
    names = [words for name, words in _WORDS.items() if getattr(key, name) != getattr(other, name)]
    return " and ".join(names) or "its order"


STAGES = "keepstep:stages"
REPLICA = "keepstep:replica"  # see ``RankLocalState.has_own_replica``
# Attached to the state of ``start_from`` until its stage saves its own: see ``RestoreConfig``.
SOURCE_FOLDERS = "source_folders"


@dataclass(frozen=True)
class SavedStage:
    """The state of a stage after its own step ``steps``.

    ``generators`` names the parts that are random generators.
    """

    key: StageKey
    steps: int
    generators: list[str]
    shared: Any
    rank_local: RankLocalState
    finished: bool = False  # the script went on to another stage after this step
    # Random generators that need a new seed, because this rank is new; not saved.
    reseed: tuple[str, ...] = ()

    def split(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return its trees as they are saved: (shared, own)."""
        if self.rank_local.has_own_replica:
            return {}, self.rank_local.tree() | {REPLICA: self.shared}
        return self.shared, self.rank_local.tree()

    @property
    def part_names(self) -> set[str]:
        return set(self.shared) | set(self.rank_local.parts)

    def loaded(self, parts: bool = True) -> SavedStage:
        """Return a copy whose saved arrays are read. Raises StateUnavailable.

        With ``parts=False``, the arrays of the parts stay unread.
        """
        own_fields = load_tree(vars(self.rank_local) | {"parts": {}})
        own_fields["parts"] = load_tree(self.rank_local.parts) if parts else self.rank_local.parts
        shared = load_tree(self.shared) if parts else self.shared
        return replace(self, shared=shared, rank_local=RankLocalState(**own_fields))


def pack_stages(
    stages: Sequence[SavedStage], current: int
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the two trees of a snapshot: (state that is equal on all ranks, state of this rank).

    The stage with the index ``current`` fills both. The others are listed under STAGES.
    """
    shared, own = stages[current].split()
    shared_trees = []
    rows = []
    for index, stage in enumerate(stages):
        stage_shared, stage_own = (None, None) if index == current else stage.split()
        shared_trees.append(stage_shared)
        rows.append((asdict(stage.key), stage.steps, stage.generators, stage.finished, stage_own))
    # For a single stage, the list is just [None], which ``unpack_stages`` assumes if it is missing.
    if len(stages) > 1:
        shared = shared | {STAGES: shared_trees}
    return shared, own | {STAGES: rows}


def unpack_stages(
    step: int, shared: dict[str, Any], own: dict[str, Any]
) -> tuple[list[SavedStage], int]:
    """Undo ``pack_stages`` for the snapshot of the job's ``step``.

    Return the stages, and the index of the current one.
    """
    shared = dict(shared)
    own = dict(own)
    rows = own.pop(STAGES, None) or [({"place": stage_keys.RELEASE}, step, [], False, None)]
    shared_trees = shared.pop(STAGES, [None])
    stages: list[SavedStage] = []
    for row, stage_shared in zip(rows, shared_trees, strict=True):
        key_fields, steps, generators, finished, stage_own = row
        if isinstance(key_fields, dict):
            key = StageKey(**key_fields)
        else:
            key = StageKey(**stage_keys.read_key_fields(key_fields))
            key = key.after([stage.key for stage in stages])
        if stage_own:
            replicated, rank_local = _join_trees(stage_shared, stage_own)
        else:  # the current stage
            replicated, rank_local = _join_trees(shared, own)
        if stage_keys.RELEASE in (key.place, key.hyperparameters):
            trainer_states.upgrade_trainer_state(rank_local)
        stages.append(SavedStage(key, steps, generators, replicated, rank_local, finished))
    # The current stage is the one without a listed tree.
    return stages, shared_trees.index(None)


def _join_trees(shared: Any, own: dict[str, Any]) -> tuple[Any, RankLocalState]:
    """Undo ``SavedStage.split``."""
    own = dict(own)
    return own.pop(REPLICA, shared), RankLocalState.from_tree(own)


def list_local_states(own: dict[str, Any]) -> list[tuple[list[str], RankLocalState]]:
    """Return (generators, own state) of each stage, without the shared tree."""
    stage_count = len(own.get(STAGES) or [None])
    empty_shared = {STAGES: [None] * stage_count}
    stages, _ = unpack_stages(0, empty_shared, own)
    return [(stage.generators, stage.rank_local) for stage in stages]
