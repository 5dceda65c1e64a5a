"""Turns the command line into a job spec, and submits or continues the run's job."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from api.cli.launch.allocation import Allocation
from api.cli.launch.options import LaunchOptions
from api.cli.launch.terminal import pause
from keepstep.cli.spec_overrides import parse_changes
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import BadInput
from keepstep.client.run_folders import JobRecord, RunFolder
from keepstep.client.submission.job_file import apply_changes
from keepstep.launcher.command.command_line import find_tool
from keepstep.schemas import Job
from orchestrator.accounts.model import DEFAULT_PROJECT
from orchestrator.cluster.processes.capacity import usable_cpus
from orchestrator.jobs.rules.submission import guess_framework
from workers.storage.folders import open_folder

RESERVED = {"cpus_per_node": 1, "memory_gb": 0.1}  # no other job competes, and neither is a limit


def build_spec(
    options: LaunchOptions, allocation: Allocation, name: str, gpus: int
) -> dict[str, Any]:
    """``gpus``: how many this node may use. Raises BadInput."""
    ranks = options.nproc_per_node
    if ranks == "gpu" and not gpus:
        raise BadInput("is gpu, but this node shows no GPU; use a number", field="--nproc-per-node")
    if isinstance(ranks, str):
        ranks = gpus if gpus and ranks != "cpu" else usable_cpus()
    has_tool = find_tool(options.command) is not None
    if options.replaces_torchrun:
        ranks = ranks or 1
    resources = RESERVED | {
        "nodes": allocation.max_nodes,
        "min_nodes": allocation.min_nodes if allocation.min_nodes < allocation.max_nodes else None,
        "spare_nodes": max(0, allocation.count - allocation.max_nodes),
        "gpus_per_node": min(gpus, ranks or gpus),
    }
    if not has_tool:  # the server reads the number from the options of a tool
        resources["processes_per_node"] = ranks or 1
    framework = "pytorch" if has_tool else guess_framework(options.command, Path(os.curdir))
    spec: dict[str, Any] = {"framework": framework}
    if options.replaces_torchrun and framework in ("plain", "pytorch"):
        spec = {"framework": "pytorch", "strategy": "ddp"}
    elif framework == "pytorch" and not has_tool:
        spec["strategy"] = "auto"  # a single rank runs as it would by itself
    spec |= {
        "name": name,
        "project": DEFAULT_PROJECT,
        "command": options.command,
        "resources": resources,
        "in_place": {"restarts": options.max_restarts or 0},
        "rehearse": options.rehearse,
    }
    for field in (setting.partition("=")[0] for setting in options.settings):
        if field.partition(".")[0] in ("env", "secrets"):
            raise BadInput(
                "does not go with `keepstep launch`. Ranks inherit your variables, so export it",
                field=field,
            )
    changes = parse_changes(options.settings)
    for field in changes.keys() & {"name", "command", "working_dir", "sweep"}:
        raise BadInput("does not go with `keepstep launch`; remove it", field=field)
    if "framework" in changes:
        spec.pop("strategy", None)
    return apply_changes(spec, changes)


def start_job(
    client: Client, spec: dict[str, Any], record: JobRecord | None, continues: bool
) -> Job:
    """Return the job that this launch runs. ``record``: that of the run's last job.

    A job's spec cannot change, so a retry continues it if necessary. Raises ApiError, Interrupted.
    """
    if record is None:
        return client.submit(spec)
    planned = client.plan(spec)["spec"]  # refuse a bad spec before we end the last job
    job = client.get(record.job["id"])
    # If the launch was killed, the server would take this start for a restart that nobody wanted.
    may_resume = job["state"] == "SUSPENDED" or job["protection"] not in (None, "none")
    if continues and planned == job["spec"]:
        if job["state"] == "SUCCEEDED" and record.job["state"] != "SUCCEEDED":
            return job  # the launch was killed before it could record that
        if job["state"] not in FINAL and may_resume:
            client.resume(job["id"])
            return _await_state(client, job, lambda state: state != "SUSPENDED")
    if job["state"] not in FINAL:
        client.cancel(job["id"], force=True)
        _await_state(client, job, lambda state: state in FINAL)
    if not continues:
        return client.submit(spec)
    changes = {name: value for name, value in planned.items() if value != job["spec"][name]}
    changes.pop("start_from", None)
    if "framework" in changes:  # or it would return to its default
        changes["strategy"] = planned["strategy"]
    return client.retry(job["id"], changes=changes)


def _await_state(client: Client, job: Job, is_reached: Callable[[str], bool]) -> Job:
    while not is_reached((job := client.get(job["id"]))["state"]):
        pause(0.05)
    return job


def remove_superseded_checkpoints(client: Client, run: RunFolder, job: Job) -> None:
    """Of the jobs that ``job`` continues, keep only pinned checkpoints and the one it began with.

    Otherwise each requeue with new arguments would leave a whole set. A finished job keeps its
    result.
    """
    origin = job["origin"]
    if origin is None or (job["checkpoint_step"] or 0) <= origin["step"]:
        return
    parents = {each["id"]: each["parent"] for each in client.list()}
    finished = {record.job["id"] for record in run.read_records() if record.is_finished}
    ancestor = job["parent"]
    while ancestor in parents:
        for checkpoint in () if ancestor in finished else client.checkpoints(ancestor):
            if not checkpoint["pinned"] and checkpoint["url"] != origin["url"]:
                open_folder(checkpoint["url"]).remove_all()
        ancestor = parents[ancestor]
