"""Runs one job of `keepstep doctor --gpu`, injects its fault, and collects what happened."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from api.cli.gpu_doctor.checks import EXPECTED_INCIDENTS, HANG_LIMIT_S, DoctorJobResult
from api.cli.gpu_doctor.timing import CHECKPOINT_STEP, SNAPSHOT_EVERY
from api.cli.temporary_server import STALL_LIMIT_S, find_job_problem, follow_job
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import ClientError
from keepstep.protocol.reasons import EventReason
from keepstep.schemas.drills import FAULTS

CANCEL_S = 30
POLL_S = 1.0  # faster requests could slow down the measured steps
SCRIPT = Path(__file__).with_name("job") / "train.py"
REPORT_LINE = re.compile(r"^.*doctor=(\{.*?\}).*\n?", re.MULTILINE)


def _build_job_spec(name: str, gpus: int, arguments: list[str]) -> dict[str, Any]:
    """Return the spec of a test job.

    ``name`` is a key of ``EXPECTED_INCIDENTS``, or "undisturbed".
    The script gets it after ``arguments``.
    """
    return {
        "name": name,
        "framework": "pytorch",
        "command": ["python", SCRIPT.name, *arguments, name],
        "working_dir": str(SCRIPT.parent),
        # Even a small state is copied in the background, as that of a real job is.
        "env": {"KEEPSTEP_BACKGROUND_MB": "0"},
        # The job has its node to itself.
        "resources": {"gpus_per_node": gpus, "processes_per_node": gpus, "memory_gb": 0.1},
        "checkpoint": {
            "every_steps": CHECKPOINT_STEP,
            "every_seconds": None,
            "snapshot_every_steps": 1 if name in EXPECTED_INCIDENTS else SNAPSHOT_EVERY,
        },
        "restart": {"max_infrastructure": 1, "max_user_errors": 0},
        "timeouts": {"hang_s": HANG_LIMIT_S, "start_s": STALL_LIMIT_S - HANG_LIMIT_S},
    }


def run_bare(gpus: int, arguments: list[str]) -> DoctorJobResult:
    """Run the same training with torchrun. PyTorch's own timeout ends a hang."""
    options = [
        "--standalone",
        "--local-addr=127.0.0.1",
        f"--log-dir={os.devnull}",
        f"--nproc-per-node={gpus}",
    ]
    with subprocess.Popen(
        [sys.executable, "-P", "-m", "torch.distributed.run", *options, SCRIPT, *arguments, "bare"],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as torchrun:
        try:
            log, _ = torchrun.communicate()
        finally:
            torchrun.terminate()  # it then ends its ranks, which SIGKILL would leave behind
            torchrun.wait()
    return DoctorJobResult(
        "the run without KeepStep failed" if torchrun.returncode else None,
        parse_rank_reports(log, gpus),
        log=REPORT_LINE.sub("", log),
    )


def run_job(client: Client, name: str, ranks: int, arguments: list[str]) -> DoctorJobResult:
    """Run the job until it ends or stalls, then delete it with its checkpoints.

    If the job's name is a fault that the server can inject (a drill), such as "kill", the job gets
    that fault.
    """
    try:
        job_id = client.submit(_build_job_spec(name, ranks, arguments))["id"]
        outcome = _watch_job(client, job_id, ranks, drill=name if name in FAULTS else None)
    except ClientError as error:
        outcome = DoctorJobResult(f"a request to the server failed: {error}", [{}] * ranks)
    # Free the GPUs for the next job. If that fails, the next job reports why it cannot start.
    with suppress(ClientError):
        if client.get(name)["state"] not in FINAL:
            client.cancel(name, force=True)
        client.delete(client.wait(name, CANCEL_S)["id"])
    return outcome


def _watch_job(client: Client, job_id: str, ranks: int, drill: str | None) -> DoctorJobResult:
    """Wait for the job to end, and return what happened.

    ``drill``: a fault to inject once into the last rank, when all ranks have logged that they are
    halfway through training.
    """
    for job in follow_job(client, job_id, POLL_S):
        if (
            drill
            and job["state"] == "RUNNING"
            and all("halfway" in rank for rank in parse_rank_reports(client.logs(job_id), ranks))
        ):
            client.drill(job_id, drill, ranks - 1)
            drill = None
    log = client.logs(job_id)
    warnings = [
        warning["message"]
        for warning in job["warnings"]
        if warning["reason"] == EventReason.SNAPSHOTS_DEGRADED
    ]
    return DoctorJobResult(
        find_job_problem(job),
        parse_rank_reports(log, ranks),
        client.incidents(job_id),
        warnings,
        # The log, without the lines in which ranks report values.
        REPORT_LINE.sub("", log),
        client.checkpoints(job_id),
    )


def parse_rank_reports(log: str, ranks: int) -> list[dict[str, Any]]:
    """Return the newest values that each rank has printed."""
    reports: list[dict[str, Any]] = [{} for _ in range(ranks)]
    for values in map(json.loads, REPORT_LINE.findall(log)):
        reports[values["rank"]] |= values
    return reports
