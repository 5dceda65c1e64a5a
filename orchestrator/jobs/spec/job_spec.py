"""The job spec, with its limits and rules. ``errors`` turns violations into messages. PURE.

Invariants: only ``conversion`` changes the type of a value; text is kept exactly as given;
this version can run every spec that it accepts; a dumped spec validates to an equal one,
except for the values of secrets, which are never dumped.
"""

import re
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    Field,
    SecretStr,
    StringConstraints,
    ValidationInfo,
    field_validator,
    model_validator,
)

from keepstep.common.secrets import find_secrets
from keepstep.common.validation import is_plain_path
from keepstep.frameworks.registry import (
    BASES,
    FRAMEWORKS,
    find_strategy,
    format_choices,
    list_node_counts,
    sharing_caveat,
)
from keepstep.launcher.command.command_line import BadCommand, add_arguments, parse_launch
from keepstep.system.accelerators.vendors import confinement_caveat
from orchestrator.jobs.spec.environment import InputLocation, InputName, Runtime
from orchestrator.jobs.spec.sections import (
    After,
    CheckpointSettings,
    Hidden,
    InPlace,
    MaxParallel,
    Resources,
    Restart,
    Roles,
    SpecSection,
    StartFrom,
    Success,
    Timeouts,
    Trial,
)
from orchestrator.jobs.spec.value_types import (
    MAX_TEXT_BYTES,
    NAME_RULE,
    STORED,
    Command,
    EnvName,
    EnvValue,
    LabelName,
    LabelValue,
    ProjectName,
    Secret,
    Visible,
    make_spec_error,
)
from workers.contract.group_spec import NUMBER
from workers.contract.names import JOB

JOB_ID = re.compile(JOB)
MISSPELLED_PLACEHOLDER = re.compile(r"(?<!\$)\{(latest|(newest|number)[^}]+)\}")
MAX_SECRETS_BYTES = 16 * 1024  # so that they always fit into the message that starts a rank
STRATEGIES = [strategy for row in BASES.values() for strategy in row.strategies]


def _inside_working_dir(path: str) -> str:
    plain = str(PurePosixPath(path))
    if not is_plain_path(plain):
        raise make_spec_error(
            "must be a file or a folder inside the working directory, such as out/model"
        )
    return plain


# No dot: NAME.json is the manifest.
OutputName = Annotated[
    str, StringConstraints(pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]*$", max_length=63)
]
OutputPath = Annotated[str, StringConstraints(max_length=1000), AfterValidator(_inside_working_dir)]

if TYPE_CHECKING:
    Framework = str
    Strategy = str
else:  # makes the JSON schema list the names
    Framework = Literal[tuple(FRAMEWORKS)]
    Strategy = Literal[tuple(strategy.name for strategy in STRATEGIES if strategy.name)]


BY_FRAMEWORK = "; ".join(
    f"{name}: {format_choices([each.name or 'none' for each in row.strategies])}"
    for name, row in FRAMEWORKS.items()
)


class JobSpec(SpecSection):
    """The spec that a user submits. Unknown fields are refused."""

    name: Annotated[str, Visible] = Field(
        default_factory=str,
        min_length=1,
        max_length=200,
        description=(
            "1 to 200 visible characters; no '/', no space at either end, "
            "not in the form of a job id. Jobs can share a name. "
            "Default: the name of the script, module or program in `command`."
        ),
    )
    framework: Framework = Field(
        default_factory=lambda: "plain",  # until ``rules.submission`` has chosen
        description=(
            f"{format_choices(FRAMEWORKS)}. The last two are pytorch. "
            "KeepStep preloads it and sets its cluster variables. "
            "Trainers get their callback with every value. "
            "Default: the one that the script imports, or else plain."
        ),
    )
    strategy: Strategy | None = Field(
        default=None,
        validate_default=True,
        description=(
            "How ranks work together. Default: the framework's first that suits the number of "
            f"nodes. {BY_FRAMEWORK}. auto is ddp, except that a job with one rank gets none of "
            "torchrun's variables."
        ),
    )
    command: Command = Field(
        description=(
            "Program and arguments: a list of 1 to 1000 strings or numbers, the first not empty, "
            "no NUL, 128 KiB in all; passed on unchanged, without a shell. "
            "Or one string, which is split into words. If it has shell syntax, bash runs it. "
            "With PyTorch, KeepStep takes the place of a leading `torchrun`, "
            "`accelerate launch` or `deepspeed`."
        ),
    )
    working_dir: None = Field(
        default=None,
        exclude=True,
        description=(
            "Only in files for the CLI, which uploads the folder as `bundle`. "
            "Relative to the job file, or with `-f -` to the current folder. "
            "Default: the job file's folder, if `command` names a file or module in it; "
            "null: upload nothing."
        ),
    )
    bundle: str | None = Field(
        default=None,
        pattern=r"^[0-9a-f]{64}$",
        description=(
            "SHA-256 of an uploaded zip, 64 lower-case hex digits; null: no code is unpacked."
        ),
    )
    env: dict[EnvName, EnvValue] = Field(
        default_factory=dict,
        max_length=1000,
        description=(
            "Environment of each rank: at most 1000 names of letters, digits and _, "
            "strings or numbers without NUL, 128 KiB in all. "
            "Not the names that KeepStep sets, such as `RANK`, `MASTER_*`, `TORCHELASTIC_*`, "
            "`KEEPSTEP_*`, `RAY_*` and `TF_CONFIG`. "
            "In values, `$NAME` and `${NAME}` expand on the node, and `$$` is a dollar sign. "
            "You may set `KEEPSTEP_BACKGROUND_MB`, `KEEPSTEP_CALLBACKS`, "
            "`KEEPSTEP_OPTIONAL_PATCHES` and `KEEPSTEP_ARRAY_INDEX`."
        ),
    )
    secrets: dict[EnvName, Secret] = Field(
        default_factory=dict,
        max_length=64,
        description=(
            "Environment of each rank that is stored encrypted and never shown: "
            "at most 64 names as in `env`, none of them in both; "
            "string values of at least one character, without NUL, 16 KiB in all. "
            "A job shows null for each value."
        ),
    )
    runtime: Runtime | None = Field(
        default=None, description="Python and packages of the ranks; null: the node's own."
    )
    inputs: dict[InputName, InputLocation] = Field(
        default_factory=dict,
        max_length=64,
        description=(
            "Data to read under `inputs/NAME`: at most 64 names of up to 100 letters, "
            "digits and . _ -, each with an absolute path, a URL such as `s3://bucket/folder`, "
            "or `{job: id or name, output: name}`."
        ),
    )
    start_from: StartFrom | None = Field(
        default=None,
        description=(
            "A checkpoint to start from: {job: id or name, step: number} or {path: "
            "file or folder}; null: start from scratch."
        ),
    )
    roles: Roles | None = Field(
        default=None,
        description=(
            "{chief: 1, worker: 1 to 1000, ps: 1 to 1000}, spread evenly over the nodes. "
            "Only for strategy parameter_server. It sets `processes_per_node`."
        ),
    )
    resources: Resources = Field(
        default_factory=Resources,
        validate_default=True,
        description="Nodes, processes, GPUs, CPU cores and memory.",
    )
    checkpoint: CheckpointSettings = Field(
        default_factory=CheckpointSettings, description="Snapshots and checkpoints."
    )
    restart: Restart = Field(
        default_factory=Restart,
        description="Restart budgets, and the arguments with which a script resumes.",
    )
    rehearse: bool = Field(
        default=False,
        description=(
            "True: kill a rank once, as soon as the job has something to resume from, "
            "and report how it has resumed. If the resume goes wrong, the job fails."
        ),
    )
    timeouts: Timeouts = Field(default_factory=Timeouts, description="Time limits.")
    success: Success = Field(
        default_factory=Success,
        description="Conditions for success, besides exit code 0 of every rank.",
    )
    outputs: dict[OutputName, OutputPath] = Field(
        default_factory=dict,
        max_length=100,
        description=(
            "Results that are stored before the job succeeds, such as {model: out/model}: "
            "at most 100 names of 1 to 63 letters, digits, _ and -, "
            "each with a file or folder inside the working directory. "
            "A missing one is the error `Incomplete`."
        ),
    )
    trial: Hidden[Trial | None] = Field(
        default=None,
        description="{steps, ...}: run only the first steps, for a study; null: run the whole job.",
    )
    in_place: Hidden[InPlace | None] = Field(
        default=None, description="{restarts}: set by `keepstep launch`; null: an ordinary job."
    )
    after: tuple[After, ...] = Field(
        default=(),
        strict=False,
        max_length=64,
        description=(
            "At most 64 jobs that must end first, each {job: id or name, state: succeeded, "
            "failed or ended}. `inputs` may name their outputs."
        ),
    )
    max_parallel: MaxParallel | None = Field(
        default=None,
        description="{label, jobs}: take turns with the jobs that share a label; null: no limit.",
    )
    max_cost: float | None = Field(
        default=None,
        gt=0,
        le=1e12,
        description=(
            "KeepStep suspends the job "
            "at this cost in the server's currency; above 0, up to 10^12; null: no limit. "
            "`keepstep job set` changes the limit later."
        ),
    )
    project: ProjectName | None = Field(
        default=None,
        description=(
            f"The project that owns the job: {NAME_RULE}; "
            "null: your only project, or else `default`."
        ),
    )
    priority: int = Field(
        default=50,
        ge=0,
        le=100,
        description=(
            "0 to 100. Inside its project, a higher one starts first, and preempts lower ones."
        ),
    )
    preemptible: bool | Literal["auto"] = Field(
        default="auto",
        description=(
            "Whether KeepStep may stop the job for another one, and continue it later: true, "
            'false, or "auto": true once the script has called `run.restore` and has a '
            "checkpoint. Only such a job may borrow GPUs."
        ),
    )
    labels: dict[LabelName, LabelValue] = Field(
        default_factory=dict,
        max_length=64,
        description=(
            "At most 64; names of 1 to 63 letters, digits and . "
            "_ / -, values of up to 200 visible characters. "
            "For `keepstep ls --label` and usage reports."
        ),
    )

    @field_validator("name")
    @classmethod
    def _name_can_be_used(cls, value: str) -> str:
        if value != value.strip():
            raise make_spec_error("must not be empty, or start or end with a space")
        if "/" in value or value in (".", ".."):
            raise make_spec_error(
                "must not contain '/' or be '.' or '..', because the name becomes part of URLs; "
                "use '-'"
            )
        if JOB_ID.fullmatch(value):
            raise make_spec_error(
                "must not look like a job id (job- and 12 letters or digits); choose another name"
            )
        return value

    @field_validator("strategy")
    @classmethod
    def _strategy_of_framework(cls, value: str | None, info: ValidationInfo) -> str | None:
        """Check that the framework has this strategy. The default is the framework's first."""
        framework = info.data.get("framework")
        if framework is None:
            return value  # that field has its own error
        definition = FRAMEWORKS[framework]
        known = {strategy.name: strategy for strategy in definition.strategies}
        if value is not None and value not in known:
            names = ", ".join(filter(None, known)) or "none (leave it out)"
            raise make_spec_error(f"{value} does not belong to {framework}; use {names}")
        return value or definition.strategies[0].name

    @field_validator("command")
    @classmethod
    def _command_can_be_run(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        if not value[0]:
            raise make_spec_error("the first string names the program and must not be empty")
        if any("\0" in argument for argument in value):
            raise make_spec_error(
                "must not contain NUL (\\u0000): Linux cannot pass it to a process"
            )
        size = sum(len(argument.encode()) + 1 for argument in value)  # each ends with NUL
        if size > MAX_TEXT_BYTES:
            raise make_spec_error(
                f"has {size} bytes; at most {MAX_TEXT_BYTES} are possible, "
                "put long text into a file"
            )
        return value

    @field_validator("working_dir", mode="before")
    @classmethod
    def _working_dir_is_for_the_client(cls, value: object) -> None:
        if value is not None:
            raise make_spec_error(
                "needs `keepstep submit`, which uploads the folder, "
                "or the code as in `curl -F spec=@job.yaml -F code=@code.zip`"
            )

    @field_validator("env")
    @classmethod
    def _env_can_be_set(cls, value: dict[str, str], info: ValidationInfo) -> dict[str, str]:
        if any("\0" in text for text in value.values()):
            raise make_spec_error("values must not contain NUL (\\u0000)")
        size = sum(len(name) + len(text.encode()) + 2 for name, text in value.items())  # = and NUL
        # A stored spec may be larger, and must still load.
        if size > MAX_TEXT_BYTES and info.context != STORED:
            raise make_spec_error(
                f"has {size} bytes; at most {MAX_TEXT_BYTES} are possible, "
                "put long text into a file"
            )
        return value

    @field_validator("secrets")
    @classmethod
    def _secrets_are_few_and_their_own(
        cls, value: dict[str, SecretStr | None], info: ValidationInfo
    ) -> dict[str, SecretStr | None]:
        """Refuse secrets that are also in ``env``, or too large together."""
        both = sorted(value.keys() & info.data.get("env", {}).keys())
        if both:
            raise make_spec_error(
                f"{', '.join(both)[:200]}: also in env; remove it from one of the two"
            )
        # As an environment variable, each secret takes two more bytes, for = and NUL.
        size = sum(
            len(name) + len(text.get_secret_value().encode()) + 2
            for name, text in value.items()
            if text is not None
        )
        if size > MAX_SECRETS_BYTES:
            raise make_spec_error(f"have {size} bytes; at most {MAX_SECRETS_BYTES} are possible")
        return value

    @field_validator("resources")
    @classmethod
    def _roles_fill_the_nodes(cls, value: Resources, info: ValidationInfo) -> Resources:
        """Check that the roles spread evenly over the nodes, and set ``processes_per_node``."""
        if info.data.get("roles") is None:
            return value
        ranks = len(info.data["roles"].by_rank)
        per_node, remainder = divmod(ranks, value.nodes)
        if remainder or per_node > 64:
            text = (
                f"roles has {ranks} ranks, and each of {value.nodes} nodes needs the same number, "
                "1 to 64; change nodes or roles"
            )
            raise make_spec_error(text, "resources.nodes")
        # 1 is the default, so it does not count as a contradiction.
        if value.processes_per_node not in (1, per_node):
            raise make_spec_error(
                f"roles has {ranks} ranks, {per_node} per node; set it to that, or leave it out",
                "resources.processes_per_node",
            )
        if value.min_nodes not in (None, value.nodes):
            raise make_spec_error(
                "a job with roles cannot shrink; leave it out", "resources.min_nodes"
            )
        return value.model_copy(update={"processes_per_node": per_node})

    @model_validator(mode="after")
    def _roles_fit_the_strategy(self) -> JobSpec:
        strategies_with_roles = [
            str(strategy.name) for strategy in STRATEGIES if strategy.has_roles
        ]
        if self.roles is None and self.strategy in strategies_with_roles:
            raise make_spec_error(
                f"is required for {self.strategy}; for example, use {{chief: 1, worker: 2, ps: 1}}",
                "roles",
            )
        if self.roles is not None and self.strategy not in strategies_with_roles:
            raise make_spec_error(
                f"works only with strategy {format_choices(strategies_with_roles)}; remove it",
                "roles",
            )
        return self

    @model_validator(mode="after")
    def _resources_fit_the_strategy(self) -> JobSpec:
        """Check that a single-process strategy has one node, one process and enough GPUs.

        Only such a strategy may set ``devices_per_node``.
        """
        resources = self.resources
        # ``needs_strategy`` means that the job has several nodes and names no strategy. The server
        # will then replace the single-process default.
        if self.one_process and not self.needs_strategy:
            if resources.nodes != 1:
                raise make_spec_error(
                    f"{self.strategy} runs on one node, not {resources.nodes}; set it to 1",
                    "resources.nodes",
                )
            if resources.processes_per_node != 1:
                text = (
                    f"{self.strategy} has one process for all devices, "
                    f"not {resources.processes_per_node}; set it to 1 and use devices_per_node"
                )
                raise make_spec_error(text, "resources.processes_per_node")
            if (
                resources.devices_per_node
                and 0 < resources.gpus_per_node < resources.devices_per_node
            ):
                raise make_spec_error(
                    f"{resources.devices_per_node} is more than "
                    f"gpus_per_node = {resources.gpus_per_node}",
                    "resources.devices_per_node",
                )
        elif resources.devices_per_node is not None:
            names = format_choices(
                [str(strategy.name) for strategy in STRATEGIES if strategy.one_process]
            )
            raise make_spec_error(
                f"works only with strategy {names}; use processes_per_node",
                "resources.devices_per_node",
            )
        return self

    @model_validator(mode="after")
    def _the_command_fits_the_resources(self, info: ValidationInfo) -> JobSpec:
        """Check that the options of a launcher such as torchrun agree with ``resources``."""
        # A stored spec may be older than this rule, and must still load.
        if info.context == STORED:
            return self
        resources = self.resources
        # If the user has left the number of ranks out, the launcher's option will set it.
        is_open = "processes_per_node" in resources.left_open
        ranks_per_node = None if is_open else resources.processes_per_node
        try:
            launch = parse_launch(self.framework, self.command)
            if launch:
                launch.check(resources.nodes, ranks_per_node, resources.gpus_per_node)
        except BadCommand as error:
            raise make_spec_error(str(error)[:500], "command") from None
        return self

    @model_validator(mode="after")
    def _the_script_can_resume(self) -> JobSpec:
        """Check that a rehearsal and ``restart.resume`` fit the job's other fields."""
        if self.rehearse and not self.restart.enabled:
            raise make_spec_error(
                "needs a restart, but restart.enabled is false; remove one of them", "rehearse"
            )
        resume = self.restart.resume
        if resume is None:
            return self
        if unknown := MISSPELLED_PLACEHOLDER.search(" ".join(resume.args)):
            raise make_spec_error(
                f"has {unknown[0]}, but only {{newest}} and {{number}} are replaced",
                "restart.resume.args",
            )
        if any(NUMBER in word for word in resume.args) and not set("*?[") & set(resume.when):
            raise make_spec_error(
                "needs a wildcard where the name has its {number}, as in out/step_*.pt",
                "restart.resume.when",
            )
        if resume.when.startswith("/") and self.runtime and self.runtime.image:
            raise make_spec_error(
                "cannot be absolute with runtime.image; save inside the working directory",
                "restart.resume.when",
            )
        try:
            add_arguments(self.command, resume.args)  # only to check that it can
        except ValueError as error:
            raise make_spec_error(str(error), "restart.resume.args") from None
        return self

    @model_validator(mode="after")
    def _in_place_brings_nothing(self) -> JobSpec:
        for name in ("bundle", "runtime", "inputs", "outputs"):
            if self.in_place and getattr(self, name):
                raise make_spec_error(
                    "does not work with `keepstep launch`, which uses your own folder and Python; "
                    "remove it",
                    name,
                )
        return self

    @model_validator(mode="after")
    def _the_runtime_has_its_files(self) -> JobSpec:
        if not self.runtime or self.bundle is not None:
            return self
        for name in ("requirements", "project"):
            if getattr(self.runtime, name) is not None:
                raise make_spec_error(
                    "names a path in the job's code, but the job has none; add `working_dir: .`",
                    f"runtime.{name}",
                )
        return self

    @model_validator(mode="after")
    def _the_limit_names_a_label(self) -> JobSpec:
        if self.max_parallel and self.max_parallel.label not in self.labels:
            raise make_spec_error(
                "must be the name of one of the job's `labels`; add that label",
                "max_parallel.label",
            )
        return self

    @model_validator(mode="after")
    def _outputs_are_no_inputs(self) -> JobSpec:
        for name, path in self.outputs.items():
            if any(
                path == "inputs" or f"{path}/".startswith(f"inputs/{given}/")
                for given in self.inputs
            ):
                raise make_spec_error(
                    f"{path} belongs to an input, which is read-only; "
                    f"use another path, such as out/{name}",
                    f"outputs.{name}",
                )
        return self

    @model_validator(mode="after")
    def _a_trial_can_succeed(self, info: ValidationInfo) -> JobSpec:
        # A trial ends after ``trial.steps``, so from step 0 it cannot reach a later
        # ``success.steps``. A stored spec may be older than this rule.
        if (
            self.trial
            and self.start_from is None
            and (self.success.steps or 0) > self.trial.steps
            and info.context != STORED
        ):
            raise make_spec_error(
                f"{self.success.steps} is more than trial.steps = {self.trial.steps}; "
                "lower it or leave it out",
                "success.steps",
            )
        return self

    @property
    def caveat(self) -> str:
        """A limit of the strategy or the resources that the submitter should know; may be empty."""
        gpus = self.resources.gpus_per_node
        about_strategy = find_strategy(self.framework, self.strategy).caveat
        about_sharing = sharing_caveat(self.framework, self.resources.processes_per_node, gpus)
        # Of these three remarks about the ranks, only the first that applies is shown.
        about_ranks = about_strategy or about_sharing or self._idle_caveat
        caveats = (about_ranks, confinement_caveat(self.env, gpus))
        return ". ".join(caveat for caveat in caveats if caveat)

    @property
    def has_gpus_without_rank(self) -> bool:
        """Whether the strategy wants a rank for each GPU, but the job has fewer.

        The other GPUs may still be in use. Only a measurement shows that they are idle.
        """
        wants_more = find_strategy(self.framework, self.strategy).rank_per_gpu
        return wants_more and self.resources.processes_per_node < self.resources.gpus_per_node

    @property
    def _idle_caveat(self) -> str:
        if not self.has_gpus_without_rank:
            return ""
        ranks = self.resources.processes_per_node
        gpus = self.resources.gpus_per_node
        return (
            f"resources.processes_per_node = {ranks} is less than gpus_per_node = {gpus}, "
            "so you may pay for idle GPUs. "
            "Make them equal, unless your command uses the other GPUs itself"
        )

    @property
    def needs_strategy(self) -> bool:
        """Whether the spec names no strategy, and has more nodes than the default one can use."""
        return (
            "strategy" not in self.model_fields_set
            and self.one_process
            and self.resources.nodes > 1
        )

    @property
    def node_counts(self) -> tuple[int, ...]:
        """The numbers of nodes that ``min_nodes`` and the framework allow, largest first."""
        return list_node_counts(self.framework, self.resources.nodes, self.resources.min_nodes)

    @property
    def one_process(self) -> bool:
        """Whether one process uses all devices."""
        return any(
            strategy.one_process for strategy in STRATEGIES if strategy.name == self.strategy
        )


def split_secret_values(spec: JobSpec) -> tuple[JobSpec, dict[str, str]]:
    """Return the spec with null for each secret, and the secret values by name."""
    values = {
        name: value.get_secret_value() for name, value in spec.secrets.items() if value is not None
    }
    return spec.model_copy(update={"secrets": dict.fromkeys(spec.secrets)}), values


def dump_spec(spec: JobSpec) -> dict[str, Any]:
    """Return a spec from ``split_secret_values`` as plain JSON values."""
    return spec.model_dump(mode="json")


def dump_redacted_spec(spec: JobSpec) -> dict[str, Any]:
    """Like ``dump_spec``, but with null for each variable in ``env`` that looks like a secret.

    Use it for output to people, which ends up in tickets and chats.
    """
    document = dump_spec(spec)
    document["env"] = document["env"] | dict.fromkeys(find_secrets(document["env"]))
    return document
