"""The job spec, with its limits and rules. ``spec_errors`` turns violations into messages. PURE.

Invariants: types are strict (no field accepts "2" or true as a number); text is kept exactly as given; this version can run every spec that
it accepts; a dumped spec validates to an equal one, except for the values of secrets, which are never dumped.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    SecretStr,
    StringConstraints,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic_core import PydanticCustomError

from keepstep.frameworks.registry import FRAMEWORKS, one_of, strategy_of
from orchestrator.core.invisible_characters import is_hidden
from workers.contract.exposed_secrets import exposed, has_url_secret
from workers.contract.names import JOB

JOB_ID = re.compile(JOB)
HOUR = 3600.0
MAX_WORLD_SIZE = 4096
MAX_TEXT_BYTES = 128 * 1024  # of a command or an environment: Linux's limit for one argument
MAX_SECRETS_BYTES = 16 * 1024  # so that they always fit into the message that starts a rank
# Validation contexts: a submitted spec must have values for its secrets; a stored one may be older than some rules.
SUBMITTED, STORED = {"submitted": True}, {"stored": True}

STRATEGIES = [strategy for row in FRAMEWORKS.values() for strategy in row.strategies]
if TYPE_CHECKING:
    Framework = str
    Strategy = str
else:  # makes the JSON schema list the names
    Framework = Literal[tuple(FRAMEWORKS)]
    Strategy = Literal[tuple(strategy.name for strategy in STRATEGIES if strategy.name)]


BY_FRAMEWORK = "; ".join(f"{name}: {one_of([each.name or 'none' for each in row.strategies])}" for name, row in FRAMEWORKS.items())

NO_PASSWORD = (
    "must not contain a password, key or signature, because every checkpoint shows it; put credentials into a file on the server and the "
    "nodes, such as ~/.aws/credentials or ~/.config/fsspec/conf.json"
)
NO_VALUE = "has no value; give one, or use `keepstep submit`, which takes it from your environment"

RESERVED_ENV = frozenset({
    "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "NODE_RANK", "GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK", "ROLE_NAME",
    "ROLE_WORLD_SIZE", *(name for row in FRAMEWORKS.values() for name in row.reserved),
})  # fmt: skip
RESERVED_ENV_PREFIXES = ("KEEPSTEP_", "MASTER_", "TORCHELASTIC_", "RAY_")

AnyNumber = Annotated[float, Field(allow_inf_nan=False)]


def refuse(message: str, field: str | None = None) -> PydanticCustomError:
    """Return an error for a KeepStep rule. ``field``: dotted name of the bad field, if it is not the one being validated."""
    return PydanticCustomError("keepstep", "{text}", {"text": message, "field": field})


def _refuse_invisible(value: object, info: ValidationInfo) -> object:
    hidden = next(filter(is_hidden, value), None) if isinstance(value, str) else None
    if hidden is not None and info.context != STORED:
        raise refuse(f"contains the invisible character U+{ord(hidden):04X}; remove it")
    return value


Visible = BeforeValidator(_refuse_invisible)  # for names and labels, so that two that look the same are the same
LabelName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9]([A-Za-z0-9._/-]*[A-Za-z0-9])?$", max_length=63), Visible]
LabelValue = Annotated[str, StringConstraints(pattern=r"^[^\x00-\x1f\x7f]*$", max_length=200), Visible]


def _not_reserved(name: str) -> str:
    if name in RESERVED_ENV or name.startswith(RESERVED_ENV_PREFIXES):
        raise refuse("is set by KeepStep for each rank; remove it")
    return name


ENV_NAME, LONGEST_NAME = re.compile(r"^[A-Za-z_][A-Za-z0-9_]*$"), 256
EnvName = Annotated[str, StringConstraints(pattern=ENV_NAME.pattern, max_length=LONGEST_NAME), AfterValidator(_not_reserved), Visible]


def is_env_name(text: str) -> bool:
    """Return whether ``text`` is a valid variable name. If a name under `secrets` is not, it may be a secret value by mistake."""
    return len(text) <= LONGEST_NAME and ENV_NAME.fullmatch(text) is not None


def _given(value: object) -> object:
    if value is None:
        raise refuse(NO_VALUE)
    return value


EnvValue = Annotated[str, BeforeValidator(_given)]


def _secret_can_be_set(value: SecretStr | None, info: ValidationInfo) -> SecretStr | None:
    if value is None:
        if info.context == SUBMITTED:
            raise refuse(NO_VALUE)
        return None
    text = value.get_secret_value()
    if not text:
        raise refuse("must not be empty; give it a value, or leave it out")
    if "\0" in text:
        raise refuse("must not contain NUL (\\u0000)")
    if any("\ud800" <= c <= "\udfff" for c in text):
        raise refuse("must be text in UTF-8")
    return value


Secret = Annotated[SecretStr | None, AfterValidator(_secret_can_be_set)]


class Section(BaseModel):
    """A part of the spec: strict, immutable, and without unknown fields."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False, hide_input_in_errors=True)


class Resources(Section):
    """What the job reserves on its nodes. It gets all of it or does not start."""

    nodes: int = Field(default=1, ge=1, le=1000, description="Number of different nodes, 1 to 1000.")
    min_nodes: int | None = Field(
        default=None,
        ge=1,
        le=1000,
        description="Fewest nodes to continue with if no replacement is free, up to `nodes`; null: `nodes`. The script must call"
        " `run.restore(..., elastic=True)`.",
    )
    spare_nodes: int = Field(
        default=0, ge=0, le=100, description="Extra nodes kept warm as a replacement, as soon as they are free; 0 to 100."
    )
    processes_per_node: int = Field(
        default=1, ge=1, le=64, description=f"Ranks on each node, 1 to 64; nodes x processes_per_node is at most {MAX_WORLD_SIZE}."
    )
    gpus_per_node: int = Field(default=0, ge=0, le=64, description="GPUs on each node, 0 to 64.")
    cpus_per_node: float = Field(default=1, gt=0, le=1024, description="CPU cores on each node, above 0, up to 1024.")
    memory_gb: float = Field(default=2, gt=0, le=65536, description="Host memory on each node in GiB (2^30 bytes), above 0, up to 65536.")
    devices_per_node: int | None = Field(
        default=None, ge=1, le=64, description="Replicas of `mirrored` in its one process, 1 to 64; null: gpus_per_node, else 1."
    )

    @field_validator("min_nodes")
    @classmethod
    def _min_nodes_within_nodes(cls, value: int | None, info: ValidationInfo) -> int | None:
        nodes = info.data.get("nodes")
        if value is not None and nodes is not None and value > nodes:
            raise refuse(f"{value} is more than nodes = {nodes}; lower min_nodes or raise nodes")
        return value

    @field_validator("processes_per_node")
    @classmethod
    def _world_size_possible(cls, value: int, info: ValidationInfo) -> int:
        nodes = info.data.get("nodes")
        if nodes is not None and nodes * value > MAX_WORLD_SIZE:
            ranks = f"{nodes} nodes x {value} processes are {nodes * value} ranks"
            raise refuse(f"{ranks}; the limit is {MAX_WORLD_SIZE}; lower nodes or processes_per_node")
        return value

    @property
    def world_size(self) -> int:
        return self.nodes * self.processes_per_node


class Roles(Section):
    """How many ranks have each role. Ranks get them in this order."""

    chief: int = Field(default=1, ge=1, le=1, description="Runs the training loop; exactly 1.")
    worker: int = Field(ge=1, le=1000, description="Ranks that compute gradients, 1 to 1000.")
    ps: int = Field(default=1, ge=1, le=1000, description="Parameter servers, which hold the variables; 1 to 1000.")

    @property
    def by_rank(self) -> tuple[str, ...]:
        return tuple(role for role, count in self for _ in range(count))


class Checkpoint(Section):
    storage: str | None = Field(
        default=None, min_length=1, max_length=1000,
        description="Absolute path or URL (s3://, gs://) that will contain the job's folder, 1 to 1000 characters; null: the server's.",
    )  # fmt: skip
    every_steps: Annotated[int, Field(ge=1, le=10**9)] | Literal["auto"] | None = Field(
        default=100,
        description='Steps between two checkpoints, 1 to 10^9, or "auto": as `every_seconds: auto`; null: not by steps.',
    )
    every_seconds: Annotated[AnyNumber, Field(gt=0, le=604800)] | Literal["auto"] | None = Field(
        default=None,
        description='Seconds between two checkpoints, above 0, up to 604800, or "auto": computed from the time of a write and the failure '
        "rate of the job (Young/Daly); null: not by time.",
    )
    keep_last: int = Field(default=3, ge=2, le=1000, description="Checkpoints to keep, 2 to 1000.")
    snapshot_every_steps: Annotated[int, Field(ge=1, le=10**9)] | Literal["auto"] = Field(
        default="auto", description='Steps between two snapshots in host memory, 1 to 10^9, or "auto".'
    )

    _storage_is_visible = field_validator("storage", mode="before")(_refuse_invisible)

    @field_validator("storage")
    @classmethod
    def _storage_can_be_reached(cls, value: str | None, info: ValidationInfo) -> str | None:
        if value is None:
            return None
        if not re.match(r"/|(file|local):///|(?!file:|local:)[a-z][a-z0-9+.-]*://.", value):
            raise refuse("must be an absolute path or a URL such as s3://bucket/folder; nodes have no common working directory")
        if has_url_secret(value) and info.context != STORED:
            raise refuse(NO_PASSWORD)
        return value


class Restart(Section):
    """Restart budgets within a sliding window, counted over all attempts."""

    max_user_errors: int = Field(default=0, ge=0, le=1000, description="Restarts after errors in your program, 0 to 1000.")
    max_infrastructure: int = Field(
        default=20, ge=0, le=10000, description="Restarts after signals, lost nodes and similar failures, 0 to 10000."
    )
    stop_on_nan: bool = Field(
        default=False, description="True: a metric that is NaN or infinite in 3 reports in a row counts as an error in your program."
    )
    window_hours: float = Field(default=24, gt=0, le=8760, description="Length of the window in hours, above 0, up to 8760.")

    @property
    def window_s(self) -> float:
        return self.window_hours * HOUR


class Timeouts(Section):
    start_s: float = Field(
        default=600, gt=0, le=86400,
        description="Seconds of silence allowed before the first step and in announced phases, and for nodes to get ready; above 0, up to"
        " 86400.",
    )  # fmt: skip
    hang_s: Annotated[AnyNumber, Field(gt=0, le=604800)] | Literal["auto"] = Field(
        default="auto",
        description="Seconds without a step after which KeepStep restarts all ranks even if one may still be working, above 0, up to"
        ' 604800, or "auto": 600, or three times the longest pause that this job has survived.',
    )
    deadlock_s: Annotated[AnyNumber, Field(gt=0, le=604800)] | Literal["auto"] = Field(
        default="auto",
        description="Seconds without a step after which KeepStep restarts all ranks if it can prove that no step will come, above 0, up to"
        ' 604800, or "auto": 8, or three times the usual step.',
    )
    silence_s: float | None = Field(
        default=None, gt=0, le=604800,
        description="For scripts that report no steps: after this many seconds without output or CPU use by any rank, the job counts as"
        " hanging; above 0, up to 604800; null: never.",
    )  # fmt: skip
    network_s: Annotated[AnyNumber, Field(ge=1, le=3600)] | Literal["auto"] = Field(
        default="auto",
        description='Seconds that a node may be cut off from a neighbor before it ends its ranks, 1 to 3600, or "auto": 2.5 if the script'
        " calls `run.restore`, else 20.",
    )
    shrink_s: float = Field(
        default=10, ge=0, le=604800, description="Seconds to wait for a free node before a job with `min_nodes` shrinks, 0 to 604800."
    )
    replace_s: float = Field(
        default=900, ge=1, le=604800,
        description="Seconds that the other nodes wait for a lost node's replacement, 1 to 604800. Then the job frees them, waits in the"
        " queue, and continues from its newest checkpoint.",
    )  # fmt: skip
    grace_s: float = Field(default=30, ge=0, le=3600, description="Seconds between SIGTERM and SIGKILL, 0 to 3600.")
    run_hours: float | None = Field(default=None, gt=0, le=87600, description="Longest run in hours, above 0, up to 87600; null: no limit.")

    @property
    def run_s(self) -> float | None:
        return None if self.run_hours is None else self.run_hours * HOUR


class Success(Section):
    """Conditions for success, besides exit code 0 of every rank."""

    steps: int | None = Field(default=None, ge=1, le=10**12, description="Step that every rank must have finished, 1 to 10^12; null: any.")
    files: tuple[Annotated[str, StringConstraints(pattern=r"^[^\x00]+$", max_length=1000)], ...] = Field(
        default=(), strict=False, max_length=100,
        description="At most 100 paths that must exist on some node at the end; relative ones start at the working directory.",
    )  # fmt: skip


class Trial(Section):
    """A short run, to compare variants of a job. The script must call ``run.step``."""

    steps: int = Field(ge=1, le=10**9, description="The script exits with code 0 after this many steps, 1 to 10^9.")
    seed: int = Field(default=0, ge=0, lt=2**32, description="`keepstep.start` seeds the global random generators with it, 0 to 2^32 - 1.")
    fp32: bool = Field(default=False, description="True: turn off autocast and Keras's mixed policies, and set `run.force_fp32`.")


class StartFrom(Section):
    """A checkpoint of another job to start from."""

    job: str = Field(
        min_length=1,
        max_length=200,
        description="Id of the job, or its name, 1 to 200 characters; a name means the newest job of that name.",
    )
    step: int | None = Field(
        default=None, ge=1, lt=2**53, description="Step of the checkpoint, from 1 on; null: the newest one that is not damaged."
    )


class JobSpec(Section):
    """The spec that a user submits. Unknown fields are refused."""

    name: Annotated[str, Visible] = Field(
        min_length=1, max_length=200,
        description="1 to 200 visible characters; no '/', no space at either end, not in the form of a job id.",
    )  # fmt: skip
    framework: Framework = Field(description=f"{one_of(FRAMEWORKS)}.")
    strategy: Strategy | None = Field(
        default=None, validate_default=True, description=f"How ranks work together; null: the framework's first. {BY_FRAMEWORK}."
    )
    command: tuple[str, ...] = Field(
        strict=False, min_length=1, max_length=1000,
        description="Program and arguments: 1 to 1000 strings, the first not empty, no NUL, 128 KiB in all; passed on unchanged.",
    )  # fmt: skip
    working_dir: None = Field(default=None, exclude=True, description="Only in files for the CLI, which uploads the folder as `bundle`.")
    bundle: str | None = Field(
        default=None,
        pattern=r"^[0-9a-f]{64}$",
        description="SHA-256 of an uploaded zip, 64 lower-case hex digits; null: no code is unpacked.",
    )
    left_out: dict[str, Annotated[str, StringConstraints(max_length=2000)]] = Field(
        default_factory=dict, max_length=100,
        description="Paths of `working_dir` that are not in `bundle`, each with the rule that left it out; at most 100. `keepstep submit` "
        "fills it in, so that an error about a missing file can name the rule.",
    )  # fmt: skip
    env: dict[EnvName, EnvValue] = Field(
        default_factory=dict, max_length=1000,
        description="Environment of each rank: at most 1000 names of letters, digits and _, string values without NUL, 128 KiB in all.",
    )  # fmt: skip
    secrets: dict[EnvName, Secret] = Field(
        default_factory=dict, max_length=64,
        description="Environment of each rank that is stored encrypted and never shown: at most 64 names as in `env`, none of them in "
        "both; string values of at least one character, without NUL, 16 KiB in all. A job shows null for each value.",
    )  # fmt: skip
    start_from: StartFrom | None = Field(
        default=None, description="{job: id or name, step: number}: a checkpoint of another job to start from; null: start from scratch."
    )
    roles: Roles | None = Field(
        default=None,
        description="{chief: 1, worker: 1 to 1000, ps: 1 to 1000}, spread evenly over the nodes. Only for strategy parameter_server.",
    )
    resources: Resources = Field(
        default_factory=Resources, validate_default=True, description="Nodes, processes, GPUs, CPU cores and memory."
    )
    checkpoint: Checkpoint = Field(default_factory=Checkpoint, description="Snapshots and checkpoints.")
    restart: Restart = Field(default_factory=Restart, description="Restart budgets.")
    timeouts: Timeouts = Field(default_factory=Timeouts, description="Time limits.")
    success: Success = Field(default_factory=Success, description="Conditions for success, besides exit code 0 of every rank.")
    trial: Trial | None = Field(default=None, description="{steps, seed, fp32}: run only the first steps; null: run the whole job.")
    priority: int = Field(default=50, ge=0, le=100, description="0 to 100; higher starts first.")
    labels: dict[LabelName, LabelValue] = Field(
        default_factory=dict, max_length=64,
        description="At most 64; names of 1 to 63 letters, digits and . _ / -, values of up to 200 visible characters.",
    )  # fmt: skip

    @field_validator("name")
    @classmethod
    def _name_can_be_used(cls, value: str) -> str:
        if value != value.strip():
            raise refuse("must not be empty, or start or end with a space")
        if "/" in value or value in (".", ".."):
            raise refuse("must not contain '/' or be '.' or '..', because the name becomes part of URLs; use '-'")
        if JOB_ID.fullmatch(value):
            raise refuse("must not look like a job id (job- and 12 letters or digits); choose another name")
        return value

    @field_validator("strategy")
    @classmethod
    def _strategy_of_framework(cls, value: str | None, info: ValidationInfo) -> str | None:
        framework = info.data.get("framework")
        if framework is None:
            return value  # that field has its own error
        row = FRAMEWORKS[framework]
        known = {strategy.name: strategy for strategy in row.strategies}
        if value is not None and value not in known:
            names = ", ".join(filter(None, known)) or "none (leave it out)"
            raise refuse(f"{value} does not belong to {framework}; use {names}")
        return value or row.strategies[0].name

    @field_validator("command")
    @classmethod
    def _command_can_be_run(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        if not value[0]:
            raise refuse("the first string names the program and must not be empty")
        if any("\0" in argument for argument in value):
            raise refuse("must not contain NUL (\\u0000): Linux cannot pass it to a process")
        size = sum(len(argument.encode()) + 1 for argument in value)
        if size > MAX_TEXT_BYTES:
            raise refuse(f"has {size} bytes; at most {MAX_TEXT_BYTES} are possible, put long text into a file")
        return value

    @field_validator("working_dir", mode="before")
    @classmethod
    def _working_dir_is_for_the_client(cls, value: object) -> None:
        if value is not None:
            raise refuse("works only with `keepstep submit -f`, which uploads the folder; with the REST API, upload a zip and set bundle")

    @field_validator("env")
    @classmethod
    def _env_can_be_set(cls, value: dict[str, str]) -> dict[str, str]:
        if any("\0" in text for text in value.values()):
            raise refuse("values must not contain NUL (\\u0000)")
        size = sum(len(name) + len(text.encode()) + 2 for name, text in value.items())
        if size > MAX_TEXT_BYTES:
            raise refuse(f"has {size} bytes; at most {MAX_TEXT_BYTES} are possible, put long text into a file")
        return value

    @field_validator("secrets")
    @classmethod
    def _secrets_are_few_and_their_own(cls, value: dict[str, SecretStr | None], info: ValidationInfo) -> dict[str, SecretStr | None]:
        if both := sorted(value.keys() & info.data.get("env", {}).keys()):
            raise refuse(f"{', '.join(both)[:200]}: also in env; remove it from one of the two")
        size = sum(len(name) + len(text.get_secret_value().encode()) + 2 for name, text in value.items() if text is not None)
        if size > MAX_SECRETS_BYTES:
            raise refuse(f"have {size} bytes; at most {MAX_SECRETS_BYTES} are possible")
        return value

    @field_validator("resources")
    @classmethod
    def _roles_fill_the_nodes(cls, value: Resources, info: ValidationInfo) -> Resources:
        if info.data.get("roles") is None:
            return value
        ranks = len(info.data["roles"].by_rank)
        per_node, rest = divmod(ranks, value.nodes)
        if rest or per_node > 64:
            text = f"roles has {ranks} ranks, and each of {value.nodes} nodes needs the same number, 1 to 64; change nodes or roles"
            raise refuse(text, "resources.nodes")
        if value.processes_per_node not in (1, per_node):
            raise refuse(f"roles has {ranks} ranks, {per_node} per node; set it to that, or leave it out", "resources.processes_per_node")
        if value.min_nodes not in (None, value.nodes):
            raise refuse("a job with roles cannot shrink; leave it out", "resources.min_nodes")
        return value.model_copy(update={"processes_per_node": per_node})

    @model_validator(mode="after")
    def _roles_fit_the_strategy(self) -> JobSpec:
        names = [str(strategy.name) for strategy in STRATEGIES if strategy.has_roles]
        if self.roles is None and self.strategy in names:
            raise refuse(f"is required for {self.strategy}; for example, use {{chief: 1, worker: 2, ps: 1}}", "roles")
        if self.roles is not None and self.strategy not in names:
            raise refuse(f"works only with strategy {one_of(names)}; remove it", "roles")
        return self

    @model_validator(mode="after")
    def _resources_fit_the_strategy(self) -> JobSpec:
        r = self.resources
        if self.one_process:
            if r.nodes != 1:
                raise refuse(f"{self.strategy} runs on one node, not {r.nodes}; set it to 1", "resources.nodes")
            if r.processes_per_node != 1:
                text = f"{self.strategy} has one process for all devices, not {r.processes_per_node}; set it to 1 and use devices_per_node"
                raise refuse(text, "resources.processes_per_node")
            if r.devices_per_node and 0 < r.gpus_per_node < r.devices_per_node:
                raise refuse(f"{r.devices_per_node} is more than gpus_per_node = {r.gpus_per_node}", "resources.devices_per_node")
        elif r.devices_per_node is not None:
            names = one_of([str(strategy.name) for strategy in STRATEGIES if strategy.one_process])
            raise refuse(f"works only with strategy {names}; use processes_per_node", "resources.devices_per_node")
        return self

    @property
    def caveat(self) -> str:
        """A limit of the strategy that the submitter should know; empty if there is none."""
        return strategy_of(self.framework, self.strategy).caveat

    @property
    def one_process(self) -> bool:
        """Whether one process uses all devices."""
        return any(strategy.one_process for strategy in STRATEGIES if strategy.name == self.strategy)


def without_values(spec: JobSpec) -> tuple[JobSpec, dict[str, str]]:
    """Return the spec with null for each secret, and the secret values by name."""
    values = {name: value.get_secret_value() for name, value in spec.secrets.items() if value is not None}
    return spec.model_copy(update={"secrets": dict.fromkeys(spec.secrets)}), values


def dump(spec: JobSpec) -> dict[str, Any]:
    """Return a spec ``without_values`` as plain JSON values."""
    return spec.model_dump(mode="json")


def shown(spec: JobSpec) -> dict[str, Any]:
    """Return ``dump`` for people, with null for ``exposed`` variables too, since output ends up in tickets and chats."""
    whole = dump(spec)
    return whole | {"env": whole["env"] | dict.fromkeys(exposed(spec.env))}
