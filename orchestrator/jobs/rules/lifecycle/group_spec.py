"""Builds the spec with which a coordinator starts, from a job and its placement. PURE."""

import re
from dataclasses import dataclass, replace

from keepstep.protocol.rank_config import TrialConfig
from orchestrator.jobs.model.actions import CreateGroup
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.spec.environment import JobOutput
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.spec.sections import SpecSection
from workers.contract.group_spec import (
    CheckpointPolicy,
    GroupSpec,
    InPlace,
    InputSpec,
    Resources,
    RestartPolicy,
    ResumePolicy,
    RuntimeSpec,
    Success,
    Timeouts,
)

UPLOAD_ID = re.compile(r"[A-Za-z0-9_-]+-[0-9a-f]{16}")


@dataclass(frozen=True)
class StorageLayout:
    """Folders of jobs and bundles, as absolute paths or URLs without a trailing slash."""

    jobs: str
    bundles: str

    def find_upload(self, url: str) -> str | None:
        """Return the id of the upload of release 0.3 that has this path; None for other places."""
        folder, _, name = url.rpartition("/")
        uploads = f"{self.bundles.rpartition('/')[0]}/uploads"
        return name if folder == uploads and UPLOAD_ID.fullmatch(name) else None

    def folder_of(self, job: Job) -> str:
        return storage_url(job.id, job.spec, self)


def build_storage_layout(storage: str) -> StorageLayout:
    """Return the folders below the storage setting."""
    base = storage.rstrip("/")
    return StorageLayout(jobs=f"{base}/jobs", bundles=f"{base}/bundles")


def storage_url(job_id: str, spec: JobSpec, layout: StorageLayout) -> str:
    """Return the job's own folder."""
    return f"{(spec.checkpoint.storage or layout.jobs).rstrip('/')}/{job_id}"


def bundle_url(sha256: str, layout: StorageLayout) -> str:
    return f"{layout.bundles}/{sha256}.zip"


def plan_group_creation(job: Job, attempt: Attempt, layout: StorageLayout) -> CreateGroup:
    """Return the action that creates the group of ``attempt``, the newest one of ``job``."""
    return CreateGroup(
        build_group_spec(job, attempt, layout), tuple(job.spec.secrets), job.project_secrets
    )


def build_group_spec(job: Job, attempt: Attempt, layout: StorageLayout) -> GroupSpec:
    """Return the spec for ``attempt``, the newest one of ``job``.

    It stays the same while the attempt is PLANNED.
    """
    spec = job.spec
    resources = _convert_section(Resources, spec.resources)
    # A strategy with one process for all devices uses all GPUs of the node by default.
    if spec.one_process and resources.devices_per_node is None:
        resources = replace(resources, devices_per_node=resources.gpus_per_node or None)
    # ``origin`` is the checkpoint of another job from which this one starts.
    first_step = job.origin.step if job.origin else 0
    resume = (
        None if spec.restart.resume is None else _convert_section(ResumePolicy, spec.restart.resume)
    )
    return GroupSpec(
        job_id=job.id,
        attempt=attempt.number,
        framework=spec.framework,
        strategy=spec.strategy,
        command=spec.command,
        env=dict(spec.env),
        nodes=attempt.nodes,
        resources=resources,
        bundle_url=None if spec.bundle is None else bundle_url(spec.bundle, layout),
        storage_url=storage_url(job.id, spec, layout),
        # A job that has run before has claimed its folder in storage.
        owns_folder=job.started_at is not None or job.checkpoint_step is not None,
        # Whether the job has chosen its own storage.
        names_storage=spec.checkpoint.storage is not None,
        checkpoint=_convert_section(CheckpointPolicy, spec.checkpoint),
        restart=replace(_convert_section(RestartPolicy, spec.restart), resume=resume),
        timeouts=_convert_section(Timeouts, spec.timeouts),
        success=_convert_section(Success, spec.success),
        outputs=dict(spec.outputs),
        trial=_build_trial(spec, first_step),
        rehearse=spec.rehearse,
        in_place=None if spec.in_place is None else _convert_section(InPlace, spec.in_place),
        revision=job.scheduling.revision,
        first_generation=attempt.first_generation,
        # The ``prior_`` fields hand on what earlier attempts have learned.
        prior_failures=job.failures,
        prior_best_step=job.best_step,
        prior_counted_step=job.pace.counted_step,
        prior_protection=job.protection if job.protection.is_known else None,
        prior_longest_pause=job.longest_pause,
        committed_step=job.stored_step or 0,
        origin=job.origin,
        first_job_id=job.first_job_id,
        follows_failure=bool(job.open_incidents),
        roles=spec.roles.by_rank if spec.roles else (),
        runtime=None if spec.runtime is None else _convert_section(RuntimeSpec, spec.runtime),
        inputs=tuple(
            _build_input_spec(name, source, layout) for name, source in spec.inputs.items()
        ),
    )


def _build_input_spec(name: str, source: str | JobOutput, layout: StorageLayout) -> InputSpec:
    """Resolve an input to its URL. It is another job's output, or already a path."""
    if isinstance(source, JobOutput):
        jobs_folder = (source.storage or layout.jobs).rstrip("/")
        return InputSpec(name, f"{jobs_folder}/{source.job}/outputs/{source.output}", "output")
    return InputSpec(name, source, "upload" if layout.find_upload(source) else "place")


def _build_trial(spec: JobSpec, first_step: int) -> TrialConfig | None:
    """Return the job's settings as a study's trial, with its steps counted from ``first_step``."""
    trial = spec.trial
    if trial is None:
        return None
    return TrialConfig(
        first_step + trial.steps,
        trial.seed,
        trial.fp32,
        tuple(first_step + steps for steps in trial.pauses),
    )


def _convert_section[T](kind: type[T], given: SpecSection) -> T:
    """Copy a section of the job's spec into the coordinator's dataclass ``kind``, by field name."""
    return kind(**{name: getattr(given, name) for name in kind.__dataclass_fields__})  # type: ignore[attr-defined]
