"""Runs a case of `keepstep doctor --gpu` as a job in a temporary cluster, or bare with torchrun."""

import json
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import keepstep
from api.cli.gpu_doctor.cases import Case
from api.cli.gpu_doctor.checks import Inventory
from api.cli.gpu_doctor.verdicts import HANG_LIMIT_S, CaseResult
from api.cli.temporary_server import STALL_LIMIT_S, find_job_problem, follow_job, temporary_server
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import ClientError
from keepstep.protocol.rank_config import BACKGROUND_VARIABLE
from keepstep.protocol.reasons import EventReason
from keepstep.system.accelerators.vendors import NO_GPUS
from orchestrator.cluster.monitor_client import RULES_FILE
from workers.preparation.interpreter import find_python_in

SCRIPTS = Path(__file__).with_name("job")
CANCEL_S = 30
POLL_S = 0.5  # faster requests could slow down the measured steps
REPORT_LINE = re.compile(r"^.*doctor=(\{.*?\}).*\n?", re.MULTILINE)
OFFLINE = {"UV_OFFLINE": "1", "HF_HUB_OFFLINE": "1"}


@contextmanager
def open_testbed(inventory: Inventory) -> Iterator[Testbed]:
    """Limit this process and its children to the idle GPUs, and start a cluster on them.

    Raises TemporaryServerError.
    """
    gpu_ids = [gpu.id for gpu in inventory.idle_gpus]
    for variable in NO_GPUS:  # leave no other vendor's list of visible GPUs
        os.environ.pop(variable, None)
    os.environ[inventory.variable] = ",".join(gpu_ids)
    folder = Path(tempfile.mkdtemp(prefix="keepstep-doctor-"))
    (folder / RULES_FILE).write_text('cloud = "none"\n')  # it needs no network
    with temporary_server(folder, "--nodes", "1", "--gpus-per-node", str(len(gpu_ids))) as client:
        yield Testbed(client, folder, inventory.venv, len(gpu_ids))


@dataclass(frozen=True)
class Testbed:
    """A cluster of one node with ``gpus``, whose ranks run in ``venv``. ``folder`` is temporary."""

    client: Client
    folder: Path
    venv: str
    gpus: int

    def count_ranks(self, case: Case) -> int:
        """Only the GPT's script trains on all GPUs."""
        return max(1, self.gpus) if case.framework == "pytorch" else 1

    def run_job(self, case: Case, **changes: Any) -> CaseResult:
        """Run the job until it ends or stalls, then delete it. ``changes``: of its spec."""
        client = self.client
        try:
            job_id = client.submit(self._build_spec(case) | changes)["id"]
            *_, job = follow_job(client, job_id, POLL_S)
            log = client.logs(job_id)
            result = CaseResult(
                find_job_problem(job),
                self.count_ranks(case),
                parse_reports(log),
                REPORT_LINE.sub("", log),
                client.incidents(job_id),
                [
                    one["message"]
                    for one in job["warnings"]
                    if one["reason"] == EventReason.SNAPSHOTS_DEGRADED
                ],
                client.checkpoints(job_id),
                [str(node["why"]) for node in client.nodes() if not node["takes_jobs"]],
            )
        except ClientError as error:
            return CaseResult(f"a request to the server failed: {error}")
        # Free the GPUs for the next job. If that fails, the next job reports why it cannot start.
        with suppress(ClientError):
            if job["state"] not in FINAL:
                client.cancel(job_id, force=True)
            client.delete(client.wait(job_id, CANCEL_S)["id"])
        return result

    def _build_spec(self, case: Case) -> dict[str, Any]:
        ranks = self.count_ranks(case)
        spec = {
            "framework": case.framework,
            "command": ["python", *case.command.split()],
            "working_dir": str(SCRIPTS),
            "runtime": {"venv": self.venv},
            # Even a small state is copied in the background, as that of a real job is.
            "env": OFFLINE | {"DOCTOR_PLAN": json.dumps(case.plan), BACKGROUND_VARIABLE: "0"},
            "resources": {
                "gpus_per_node": min(ranks, self.gpus),
                "processes_per_node": ranks,
                "memory_gb": 0.1,  # the job has its node to itself
            },
            "restart": {"max_user_errors": 0},
            "timeouts": {"hang_s": HANG_LIMIT_S, "start_s": STALL_LIMIT_S - HANG_LIMIT_S},
        }
        every = case.snapshot_every
        return spec | {"checkpoint": {"snapshot_every_steps": every}} if every else spec

    def run_bare(self, case: Case, paths: Sequence[Path] = ()) -> CaseResult:
        """Run a case with torchrun. ``paths``: further folders to import from."""
        # The scripts import KeepStep for their process group. Show them no other package of ours.
        packages = self.folder / "packages"
        if not packages.exists():
            packages.mkdir()
            (packages / "keepstep").symlink_to(Path(keepstep.__file__).parent)
        search_path = [packages, *paths, *filter(None, [os.environ.get("PYTHONPATH")])]
        env = {"PYTHONPATH": ":".join(map(str, search_path)), "DOCTOR_PLAN": json.dumps(case.plan)}
        script, *arguments = case.command.split()
        options = (
            "--standalone",
            "--local-addr=127.0.0.1",
            f"--log-dir={self.folder / 'torchrun'}",
            f"--max-restarts={len(case.faults)}",
            f"--nproc-per-node={self.count_ranks(case)}",
        )
        python = find_python_in(self.venv)
        with subprocess.Popen(
            [python, "-m", "torch.distributed.run", *options, SCRIPTS / script, *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=self.folder,
            env=os.environ | OFFLINE | env,
        ) as torchrun:
            try:
                log, _ = torchrun.communicate()  # PyTorch's own timeout ends a hang
            finally:
                torchrun.terminate()  # it then ends its ranks, which SIGKILL would leave behind
                torchrun.wait()
        problem = "the run without KeepStep failed" if torchrun.returncode else None
        return CaseResult(
            problem, self.count_ranks(case), parse_reports(log), REPORT_LINE.sub("", log)
        )


def parse_reports(log: str) -> list[dict[str, Any]]:
    return [json.loads(text) for text in REPORT_LINE.findall(log)]
