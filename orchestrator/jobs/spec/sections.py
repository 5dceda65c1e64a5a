"""The sections of the job spec, with their limits.

Rules that span sections are in ``job_spec``. PURE.
"""

import re
from pathlib import PurePosixPath
from typing import Annotated, Literal, TypeVar

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    StringConstraints,
    ValidationInfo,
    field_validator,
)
from pydantic.fields import FieldInfo
from pydantic.json_schema import SkipJsonSchema

from keepstep.common.secrets import has_url_secret
from orchestrator.jobs.spec.conversion import convert_value, list_types
from orchestrator.jobs.spec.value_types import (
    STORED,
    AnyNumber,
    Argument,
    LabelName,
    LabelValue,
    OrLatest,
    make_spec_error,
    refuse_invisible,
)
from workers.contract.group_spec import SAVED_PREFIX

HOUR = 3600.0
MAX_NODES = 1024
MAX_WORLD_SIZE = 8192
MAX_CPUS = 1024
DEFAULT_CPUS = 1.0
DEFAULT_MEMORY_GB = 2.0
# ``rules.submission`` chooses these resources. They have factories, so that the schema shows no
# constant that a client would then send.
FOLLOW_GPUS = ("processes_per_node", "cpus_per_node", "memory_gb")
NO_PASSWORD = (
    "must not contain a password, key or signature, because every checkpoint shows it; "
    "put credentials into a file on the server and the nodes, "
    "such as ~/.aws/credentials or ~/.config/fsspec/conf.json"
)

T = TypeVar("T")
_HIDDEN: object = SkipJsonSchema()  # type: ignore[type-arg]
# A valid field that users need not learn: KeepStep fills it in, or a newer one has replaced it.
Hidden = Annotated[T, _HIDDEN]
GpuName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9][A-Za-z0-9 ._-]*$", max_length=63)]


class SpecSection(BaseModel):
    """A part of the spec: immutable, and without unknown fields."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, strict=True, allow_inf_nan=False, hide_input_in_errors=True
    )

    @field_validator("*", mode="before")
    @classmethod
    def _convert_written_value(cls, value: object, info: ValidationInfo) -> object:
        name = str(info.field_name)
        return convert_value(value, name, list_types(cls, name))


def public_fields(model: type[BaseModel]) -> dict[str, FieldInfo]:
    """Return the fields that are not ``Hidden``, by name."""
    return {name: info for name, info in model.model_fields.items() if _HIDDEN not in info.metadata}


class Resources(SpecSection):
    """What the job reserves on its nodes. It gets all of it or does not start."""

    nodes: int = Field(
        default=1, ge=1, le=MAX_NODES, description=f"Number of different nodes, 1 to {MAX_NODES}."
    )
    min_nodes: int | None = Field(
        default=None,
        ge=1,
        le=MAX_NODES,
        description=(
            "Fewest nodes to start or continue with if no more are free, up to `nodes`; "
            "null: `nodes`. Your own loop must call `run.restore(..., elastic=True)`. With "
            "`framework` transformers or lightning, the job uses only numbers that divide `nodes`."
        ),
    )
    spare_nodes: int = Field(
        default=0,
        ge=0,
        le=100,
        description="Extra nodes kept warm as a replacement, as soon as they are free; 0 to 100.",
    )
    processes_per_node: int = Field(
        default_factory=lambda: 1,
        ge=1,
        le=64,
        description=(
            "Ranks on each node, 1 to 64; nodes x processes_per_node is at most "
            f"{MAX_WORLD_SIZE}. Default: what a leading `torchrun` asks for, "
            "else one per GPU for a Python command with PyTorch, else 1."
        ),
    )
    gpus_per_node: int = Field(
        default=0, ge=0, le=64, description="GPUs on each node, 0 to 64. Ranks see only these GPUs."
    )
    gpu_type: tuple[GpuName, ...] = Field(
        default=(),
        strict=False,
        max_length=16,
        description=(
            "A name such as H100, or a list of up to 16; letters, digits, spaces and . "
            "_ -, in any case. Empty: any type. "
            "All nodes of the job have the same type, unless you list several."
        ),
    )
    cpus_per_node: float = Field(
        default_factory=lambda: DEFAULT_CPUS,
        gt=0,
        le=MAX_CPUS,
        description=(
            f"CPU cores on each node, above 0, up to {MAX_CPUS}. "
            "Default: the GPUs' share of the node, or 1 without GPUs."
        ),
    )
    memory_gb: float = Field(
        default_factory=lambda: DEFAULT_MEMORY_GB,
        gt=0,
        le=65536,
        description=(
            "Host memory on each node in GiB (2^30 bytes), above 0, up to 65536. It is reserved. "
            "If the job's project has a Unix user, it is also a limit, "
            "and snapshots count toward it. "
            "Default: the GPUs' share of the node, or 2 without GPUs."
        ),
    )
    devices_per_node: int | None = Field(
        default=None,
        ge=1,
        le=64,
        description=(
            "Replicas of `mirrored` in its one process, 1 to 64; null: gpus_per_node, else 1. "
            "Without GPUs, they share the CPU."
        ),
    )
    node_labels: dict[LabelName, LabelValue] = Field(
        default_factory=dict,
        max_length=16,
        description=(
            "Labels that each node must have, such as {pool: spot}: at most 16, "
            "with names and values as in `labels`."
        ),
    )
    same_label: LabelName | None = Field(
        default=None,
        description=(
            "Name of a node label, such as rack, that must have the same value on all nodes of "
            "the job; null: none."
        ),
    )

    @field_validator(
        "gpu_type",
        mode="before",
        json_schema_input_type=GpuName | Annotated[list[GpuName], Field(max_length=16)] | None,
    )
    @classmethod
    def _one_or_several(cls, value: object) -> object:
        """Accept a single name in place of a list."""
        return value if isinstance(value, list | tuple | None) else (value,)

    @field_validator("gpu_type")
    @classmethod
    def _type_needs_gpus(cls, value: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        if value and info.data.get("gpus_per_node") == 0:
            raise make_spec_error(
                "is set, but gpus_per_node is 0; ask for at least 1 GPU, or leave gpu_type out"
            )
        return value

    @field_validator("min_nodes")
    @classmethod
    def _min_nodes_within_nodes(cls, value: int | None, info: ValidationInfo) -> int | None:
        nodes = info.data.get("nodes")
        if value is not None and nodes is not None and value > nodes:
            raise make_spec_error(
                f"{value} is more than nodes = {nodes}; lower min_nodes or raise nodes"
            )
        return value

    @field_validator("processes_per_node")
    @classmethod
    def _world_size_possible(cls, value: int, info: ValidationInfo) -> int:
        nodes = info.data.get("nodes")
        if nodes is not None and nodes * value > MAX_WORLD_SIZE:
            ranks = f"{nodes} nodes x {value} processes are {nodes * value} ranks"
            raise make_spec_error(
                f"{ranks}; the limit is {MAX_WORLD_SIZE}; lower nodes or processes_per_node"
            )
        return value

    @property
    def left_open(self) -> tuple[str, ...]:
        """The fields that the server has yet to choose."""
        return tuple(name for name in FOLLOW_GPUS if name not in self.model_fields_set)

    @property
    def world_size(self) -> int:
        return self.nodes * self.processes_per_node


class Roles(SpecSection):
    """How many ranks have each role. Ranks get them in this order."""

    chief: int = Field(default=1, ge=1, le=1, description="Runs the training loop; exactly 1.")
    worker: int = Field(ge=1, le=1000, description="Ranks that compute gradients, 1 to 1000.")
    ps: int = Field(
        default=1,
        ge=1,
        le=1000,
        description="Parameter servers, which hold the variables; 1 to 1000.",
    )

    @property
    def by_rank(self) -> tuple[str, ...]:
        """The role of each rank, such as ("chief", "worker", "worker", "ps")."""
        return tuple(role for role, count in self for _ in range(count))


class CheckpointSettings(SpecSection):
    storage: str | None = Field(
        default=None,
        min_length=1,
        max_length=1000,
        description=(
            "Absolute path or URL (s3://, gs://) that will contain the job's folder, "
            "1 to 1000 characters; null: the server's. Without passwords, keys or signatures."
        ),
    )
    every_steps: Annotated[int, Field(ge=1, le=10**9)] | Literal["auto"] | None = Field(
        default=None,
        description=(
            'Steps between two checkpoints, 1 to 10^9, or "auto": as `every_seconds: auto`; null: '
            "not by steps. `every_seconds` applies too."
        ),
    )
    every_seconds: Annotated[AnyNumber, Field(gt=0, le=604800)] | Literal["auto"] | None = Field(
        default="auto",
        description=(
            'Seconds between two checkpoints, above 0, up to 604800, or "auto": by their cost and '
            "the risk of a failure, from a minute to an hour or ten writes; null: not by time. "
            "If `every_steps` is null too, the job may train without room for a snapshot."
        ),
    )
    keep_last: int = Field(
        default=3,
        ge=2,
        le=1000,
        description=(
            "Checkpoints to keep, 2 to 1000. They are the newest, but after NaN or a resume that "
            "differs, the last good one is among them."
        ),
    )
    snapshot_every_steps: Annotated[int, Field(ge=1, le=10**9)] | Literal["auto"] = Field(
        default="auto",
        description=(
            'Steps between two snapshots in host memory, 1 to 10^9, or "auto": by their cost and '
            "the risk of a failure."
        ),
    )

    _storage_is_visible = field_validator("storage", mode="before")(refuse_invisible)

    @field_validator("storage")
    @classmethod
    def _storage_can_be_reached(cls, value: str | None, info: ValidationInfo) -> str | None:
        if value is None:
            return None
        # Accept an absolute path, a file: or local: URL with an absolute path (three slashes), or a
        # URL of any other scheme.
        if not re.match(r"/|(file|local):///|(?!file:|local:)[a-z][a-z0-9+.-]*://.", value):
            raise make_spec_error(
                "must be an absolute path or a URL such as s3://bucket/folder; "
                "nodes have no common working directory"
            )
        # A spec from the database (STORED) may be older than this rule, and must still load.
        if has_url_secret(value) and info.context != STORED:
            raise make_spec_error(NO_PASSWORD)
        return value


class Resume(SpecSection):
    """How a script continues from its own checkpoints."""

    when: str = Field(
        min_length=1,
        max_length=1000,
        description=(
            "The files or folders that your script saves, such as `out/epoch_*`; "
            "1 to 1000 characters, with `*`, `?`, `[]` and `**`. "
            "The path is inside the working directory, absolute, "
            "or begins with `$KEEPSTEP_CHECKPOINT_DIR/`."
        ),
    )
    args: tuple[Argument, ...] = Field(
        default=(),
        strict=False,
        max_length=20,
        description=(
            "Added to `command` if such a checkpoint exists: "
            "at most 20 strings of up to 200 characters. "
            "`{newest}` stands for the path of the newest one, "
            "and `{number}` for the last number that the wildcards match in it."
        ),
    )

    _when_is_visible = field_validator("when", mode="before")(refuse_invisible)

    @field_validator("when")
    @classmethod
    def _when_can_match(cls, value: str) -> str:
        # The leading $KEEPSTEP_CHECKPOINT_DIR/ is the only variable allowed, so check only the
        # rest.
        pattern = value.removeprefix(SAVED_PREFIX)
        path = PurePosixPath(pattern)
        if any("**" in part and part != "**" for part in path.parts):
            raise make_spec_error(
                "can have ** only between slashes, as in logs/**/last.ckpt; use * inside a name"
            )
        if path.name in ("", "**") or ".." in path.parts or re.search(r"^~|\$|://", pattern):
            raise make_spec_error(
                "must name files or folders, such as out/epoch_*; "
                "it cannot be a URL, end in **, or contain ~, .. or variables"
            )
        return value


class Restart(SpecSection):
    """Restart budgets within a sliding window, counted over all attempts, and how a script resumes
    by itself.
    """

    enabled: bool = Field(
        default=True,
        description=(
            "False: the script never starts twice. The job fails instead, also if it is "
            "suspended, preempted or moved."
        ),
    )
    max_user_errors: Annotated[int, Field(ge=0, le=1000)] | Literal["auto"] = Field(
        default="auto",
        description=(
            "Restarts after errors in your program, 0 to 1000. "
            "auto: one more try whenever the job has made a new step since its last error, "
            "and can resume."
        ),
    )
    max_infrastructure: int = Field(
        default=20,
        ge=0,
        le=10000,
        description=(
            "Restarts without a new step after signals, lost nodes and similar failures, "
            "0 to 10000. After that, the job frees its nodes, and pauses before each try."
        ),
    )
    stop_on_nan: bool = Field(
        default=False,
        description=(
            "True: a metric that is NaN or infinite in 3 reports in a row counts like NaN weights."
        ),
    )
    divergence: Literal["auto", "warn"] = Field(
        default="auto", description="auto: NaN weights roll back. warn: they only warn."
    )
    window_hours: float = Field(
        default=24, gt=0, le=8760, description="Length of the window in hours, above 0, up to 8760."
    )
    resume: Resume | None = Field(
        default=None,
        description=(
            "{when, args}, for a script that saves its own checkpoints; "
            "null: every start runs the same command."
        ),
    )
    min_protection: Literal["none", "own_checkpoints", "snapshots"] = Field(
        default="none",
        description=(
            "The least protection with which the job may train: none, own_checkpoints or snapshots."
        ),
    )
    verification: Literal["warn", "pause", "skip"] = Field(
        default="warn",
        description=(
            "What happens if a step that is repeated after a restart has another result. "
            "warn: train on. pause: suspend the job. "
            "skip: compare nothing, for a script that is random by itself."
        ),
    )

    @property
    def window_s(self) -> float:
        return self.window_hours * HOUR

    @field_validator("divergence", mode="before")
    @classmethod
    def _refuse_roll_back(cls, value: object) -> object:
        if value == "roll_back":
            raise make_spec_error(
                "roll_back was removed in 0.4; use auto, which rolls back NaN weights. "
                "After a spike of the loss, run `keepstep retry JOB --step STEP`"
            )
        return value


class Timeouts(SpecSection):
    prepare_s: float = Field(
        default=3600,
        gt=0,
        le=604800,
        description=(
            "Seconds that a node may take to prepare the job's `runtime`; above 0, up to 604800."
        ),
    )
    start_s: float = Field(
        default=600,
        gt=0,
        le=86400,
        description=(
            "Seconds of silence allowed before the first step, in announced phases, "
            "while the state is read, and for nodes to get ready; above 0, up to 86400. "
            "In the phases `eval`, `compile` and `save`, the longer of this and `hang_s` counts. "
            "With `hang_s: auto`, it counts from the last sign of progress."
        ),
    )
    hang_s: Annotated[AnyNumber, Field(gt=0, le=604800)] | Literal["auto"] = Field(
        default="auto",
        description=(
            "Seconds without a step after which KeepStep restarts all ranks even if one may still "
            'be working, above 0, up to 604800, or "auto": 600, or three times the longest pause '
            "that this job has survived, counted from the last sign of progress, such as a batch "
            "or a line of output."
        ),
    )
    deadlock_s: Annotated[AnyNumber, Field(gt=0, le=604800)] | Literal["auto"] = Field(
        default="auto",
        description=(
            "Seconds without a step after which KeepStep restarts all ranks if it can prove that "
            'no step will come, above 0, up to 604800, or "auto": 8, or three times the usual '
            "step."
        ),
    )
    silence_s: float | None = Field(
        default=None,
        gt=0,
        le=604800,
        description=(
            "For scripts that report no steps: after this many seconds without output or CPU use "
            "by any rank, the job counts as hanging; above 0, up to 604800; null: never. "
            "It does not find ranks that wait busily in a GPU collective."
        ),
    )
    network_s: Annotated[AnyNumber, Field(ge=1, le=3600)] | Literal["auto"] = Field(
        default="auto",
        description=(
            "Seconds that a node may be cut off from a neighbor before it ends its ranks, 1 to "
            '3600, or "auto": a tenth of what a restart would cost, from 2.5 to 20. Without '
            "snapshots, that is 20."
        ),
    )
    shrink_s: float = Field(
        default=10,
        ge=0,
        le=604800,
        description=(
            "Seconds to wait for a free node before a job with `min_nodes` shrinks, 0 to 604800."
        ),
    )
    replace_s: float = Field(
        default=900,
        ge=1,
        le=604800,
        description=(
            "Seconds that the other nodes wait for a lost node's replacement, 1 to 604800. "
            "Then they save the job's state if they can. "
            "The job frees them, waits in the queue, and continues from its newest checkpoint."
        ),
    )
    grace_s: Annotated[AnyNumber, Field(ge=0, le=3600)] | Literal["auto"] = Field(
        default="auto",
        description=(
            "Seconds between SIGTERM and SIGKILL on cancel, suspend and drain, 0 to 3600, or "
            '"auto": four steps plus 20, and at least 30. A job with snapshots gets at least 600 '
            "more during an announced evaluation."
        ),
    )
    run_hours: float | None = Field(
        default=None,
        gt=0,
        le=87600,
        description=(
            "Longest run in hours, above 0, up to 87600; null: no limit. "
            "It counts from the first time RUNNING, without suspended or preempted time. "
            "Then the job fails as `RunTimeout`. `keepstep job set` changes the limit later."
        ),
    )

    @property
    def run_s(self) -> float | None:
        return None if self.run_hours is None else self.run_hours * HOUR


class Success(SpecSection):
    """Conditions for success, besides exit code 0 of every rank."""

    steps: int | None = Field(
        default=None,
        ge=1,
        le=10**12,
        description=(
            "Step that every rank must have finished, 1 to 10^12; null: any. "
            "An earlier exit with code 0 is the error `Incomplete`."
        ),
    )
    files: Hidden[
        tuple[Annotated[str, StringConstraints(pattern=r"^[^\x00]+$", max_length=1000)], ...]
    ] = Field(
        default=(),
        strict=False,
        max_length=100,
        description=(
            "At most 100 paths that must exist on some node at the end; "
            "relative ones start at the working directory."
        ),
    )


class Trial(SpecSection):
    """A short run, to compare variants of a job. The script must call ``run.step``."""

    steps: int = Field(
        ge=1, le=10**9, description="The script exits with code 0 after this many steps, 1 to 10^9."
    )
    seed: int = Field(
        default=0,
        ge=0,
        lt=2**32,
        description="The first seed of the global random generators, 0 to 2^32 - 1.",
    )
    fp32: bool = Field(
        default=False,
        description="True: turn off autocast and Keras's mixed policies, and set `run.force_fp32`.",
    )
    pauses: tuple[Annotated[int, Field(ge=1, le=10**9)], ...] = Field(
        default=(),
        strict=False,
        max_length=10,
        description=(
            "For each of at most 10 generations, the number of the trial's steps after which its "
            "ranks wait to be killed or suspended; 1 to 10^9."
        ),
    )


class InPlace(SpecSection):
    """Runs a job in the folder and the environment of each node's ``keepstep launch``."""

    restarts: int = Field(
        default=0, ge=0, description="How often a script without protection may start over."
    )


class After(SpecSection):
    """A job that must end first."""

    job: str = Field(
        min_length=1,
        max_length=200,
        description="Id or name of the job. KeepStep replaces a name by the id at submit.",
    )
    state: Literal["succeeded", "failed", "ended"] = Field(
        default="succeeded", description="succeeded, failed, or ended in any way."
    )


class MaxParallel(SpecSection):
    """How many jobs with the same label run at a time."""

    label: LabelName = Field(
        description=(
            "The name of one of the job's `labels`. "
            "The limit counts the project's jobs that name it too, and have the same value."
        )
    )
    jobs: int = Field(
        ge=1, le=10_000, description="Jobs that run or wait for nodes at a time, 1 to 10000."
    )


class StartFrom(SpecSection):
    """A checkpoint to start from: that of another job, or one at a path."""

    path: str | None = Field(
        default=None,
        min_length=1,
        max_length=1000,
        description=(
            "A downloaded checkpoint instead of `job`: a .tar file or a folder, "
            "1 to 1000 characters. A relative path is inside `working_dir`. "
            "The server and all nodes must be able to read an absolute path or a URL (s3://, "
            "gs://)."
        ),
    )
    job: str | None = Field(
        default=None,
        min_length=1,
        max_length=200,
        validate_default=True,
        description=(
            "Id of the job, or its name, 1 to 200 characters; "
            "a name means the newest job of that name in this project. Required without `path`."
        ),
    )
    step: Annotated[int | None, Field(ge=1, lt=2**53), OrLatest] = Field(
        default=None,
        description=(
            "Step of the checkpoint of `job`, from 1 on; "
            "`latest` or null: the newest one that is not damaged."
        ),
    )

    _path_is_visible = field_validator("path", mode="before")(refuse_invisible)

    @field_validator("path")
    @classmethod
    def _path_can_be_reached(cls, value: str | None, info: ValidationInfo) -> str | None:
        # A spec from the database (STORED) may be older than these rules, and must still load.
        if value is None or info.context == STORED:
            return value
        if has_url_secret(value):
            raise make_spec_error(NO_PASSWORD)
        # A local URL needs three slashes, or its path would be relative.
        if (
            value.startswith("~")
            or ".." in value.split("/")
            or re.match(r"(file|local):(?!///)", value)
        ):
            raise make_spec_error(
                "must be a path inside working_dir, an absolute path or a URL, without ~ and .."
            )
        return value

    @field_validator("job", "step")
    @classmethod
    def _job_or_path(cls, value: str | int | None, info: ValidationInfo) -> str | int | None:
        if value is not None and info.data.get("path") is not None:
            raise make_spec_error(
                "cannot be combined with `path`, which names one checkpoint; remove one of them"
            )
        # A path that is invalid is missing from ``info.data``, and has its own error.
        has_no_path = "path" in info.data and info.data["path"] is None
        if value is None and info.field_name == "job" and has_no_path:
            raise make_spec_error(
                "is required without `path`; give the id or name of a job, "
                "or the path of a checkpoint"
            )
        return value

    @property
    def in_working_dir(self) -> bool:
        return self.path is not None and not self.path.startswith("/") and "://" not in self.path
