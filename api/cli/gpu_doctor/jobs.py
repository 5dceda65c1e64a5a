"""Runs one job of `keepstep doctor --gpu`, injects its fault, and collects what happened."""

from __future__ import annotations

import json
import re
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from api.cli.gpu_doctor.checks import EXPECTED_INCIDENTS, HANG_LIMIT_S, DoctorJobResult
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import ClientError
from keepstep.protocol.reasons import EventReason
from keepstep.schemas.drills import FAULTS

JOB_LIMIT_S = 240
CANCEL_S = 30
POLL_S = 0.25
REPORT_LINE = re.compile(r"^\[rank (\d+)\] .*doctor=(\{.*?\}).*\n?", re.MULTILINE)


def build_job_spec(
    fault: str, gpus: int, state_bytes: int, visibility_variable: str
) -> dict[str, Any]:
    """Return the spec of a test job.

    ``fault`` is a key of ``EXPECTED_INCIDENTS``, or "undisturbed". ``state_bytes``: the size of the
    training state. ``visibility_variable``: the environment variable that lists the job's GPUs,
    such as CUDA_VISIBLE_DEVICES.
    """
    # The undisturbed job measures how long a snapshot takes, so it never copies in the background.
    snapshot_env = {} if fault in EXPECTED_INCIDENTS else {"KEEPSTEP_BACKGROUND_MB": "never"}
    return {
        "name": fault,
        "framework": "pytorch",
        "command": ["python", "train.py", str(state_bytes), visibility_variable, fault],
        "working_dir": str(Path(__file__).with_name("job")),
        # cuBLAS needs this setting for deterministic matrix products.
        "env": {"CUBLAS_WORKSPACE_CONFIG": ":4096:8"} | snapshot_env,
        # The job has its node to itself.
        "resources": {"gpus_per_node": gpus, "processes_per_node": gpus, "memory_gb": 0.1},
        "checkpoint": {"every_steps": None, "every_seconds": None, "snapshot_every_steps": 1},
        "restart": {"max_infrastructure": 1, "max_user_errors": 0},
        "timeouts": {"hang_s": HANG_LIMIT_S, "start_s": JOB_LIMIT_S // 2},
    }


def run_job(client: Client, spec: dict[str, Any]) -> DoctorJobResult:
    """Run the job for at most JOB_LIMIT_S seconds, then delete it with its checkpoint.

    If the job's name is a fault that the server can inject (a drill), such as "kill", the job gets
    that fault.
    """
    name = spec["name"]
    ranks = spec["resources"]["processes_per_node"]
    drill = name if name in FAULTS else None
    try:
        job_id = client.submit(spec)["id"]
        outcome = _follow_job(client, job_id, ranks, drill)
    except ClientError as error:
        outcome = DoctorJobResult(f"a request to the server failed: {error}", [{}] * ranks)
    # Free the GPUs for the next job. If that fails, the next job reports why it cannot start.
    with suppress(ClientError):
        if client.get(name)["state"] not in FINAL:
            client.cancel(name, force=True)
        client.delete(client.wait(name, CANCEL_S)["id"])
    return outcome


def _follow_job(client: Client, job_id: str, ranks: int, drill: str | None) -> DoctorJobResult:
    """Wait for the job to end, and return what happened.

    ``drill``: a fault to inject once into the last rank, when all ranks have logged that they are
    halfway through training.
    """
    deadline = time.monotonic() + JOB_LIMIT_S
    while (job := client.get(job_id))["state"] not in FINAL and time.monotonic() < deadline:
        if (
            drill
            and job["state"] == "RUNNING"
            and all("halfway" in rank for rank in parse_rank_reports(client.logs(job_id), ranks))
        ):
            client.drill(job_id, drill, ranks - 1)
            drill = None
        time.sleep(POLL_S)
    log = client.logs(job_id)
    state = job["state"]
    outcome = f"ended as {state}" if state in FINAL else f"is still {state} after {JOB_LIMIT_S} s"
    problem = None if state == "SUCCEEDED" else f"the job {outcome}: {job['message']}"
    warnings = [
        warning["message"]
        for warning in job["warnings"]
        if warning["reason"] == EventReason.SNAPSHOTS_DEGRADED
    ]
    return DoctorJobResult(
        problem,
        parse_rank_reports(log, ranks),
        client.incidents(job_id),
        warnings,
        # The log, without the lines in which ranks report values.
        REPORT_LINE.sub("", log),
    )


def parse_rank_reports(log: str, ranks: int) -> list[dict[str, Any]]:
    """Return the newest values that each rank has printed."""
    reports: list[dict[str, Any]] = [{} for _ in range(ranks)]
    for rank, values in REPORT_LINE.findall(log):
        reports[int(rank)] |= json.loads(values)
    return reports
