"""Runs `keepstep doctor --gpu`: describes the machine, runs the jobs, and prints the report.

Only child processes touch the GPUs. The report is for bug reports, so it has nothing private.
Progress goes to stderr, so that stdout is only the report.
"""

import getpass
import json
import os
import platform
import re
import resource
import shutil
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil

from api.cli.gpu_doctor.checks import (
    CHECKPOINT_STEP,
    EXPECTED_INCIDENTS,
    HANG_LIMIT_S,
    SNAPSHOT_EVERY,
    AcceptanceCheck,
    DetectedGpu,
    DoctorJobResult,
    judge_fault,
    judge_machine,
    judge_size,
    judge_timing,
    judge_training,
)
from api.cli.temporary_server import (
    STALL_LIMIT_S,
    TemporaryServerError,
    find_job_problem,
    follow_job,
    temporary_server,
    time_limit,
)
from keepstep.cli import show
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import ClientError
from keepstep.common.formatting import format_bytes
from keepstep.common.secrets import find_secrets
from keepstep.protocol.reasons import EventReason
from keepstep.schemas.jobs import FAULTS
from keepstep.system.accelerators.vendors import NUMBERING, VENDORS, VISIBILITY
from keepstep.system.resource_limits import free_bytes
from orchestrator.cluster.processes.local_gpus import usable_gpus
from workers.health.child_client import ChildCallError, ProbeProcess

TIME_LIMIT_S = 4 * 3600  # a last resort; the largest state that fits needs about half an hour


def run_gpu_doctor(state_gb: float | None, as_json: bool) -> int:
    """Test this machine's GPUs and print the report.

    ``state_gb``: the size of the training state; None chooses one that fits.
    Return the exit code: 0 if no check failed, 1 if one did, 130 after Ctrl-C.
    """
    # A number must mean the same GPU to us, to ranks and to nvidia-smi.
    for name, value in NUMBERING.items():
        os.environ.setdefault(name, value)
    facts: dict[str, str] = {}
    checks: list[AcceptanceCheck] = []
    try:
        with time_limit(TIME_LIMIT_S):
            inventory, gpus = find_gpus()
            facts = describe_machine(inventory["versions"], gpus or [])
            checks += judge_machine(gpus, inventory["error"], cluster_has_gpus())
            if gpus and _has_passed(checks):
                idle_gpus = [gpu for gpu in gpus if not gpu.in_use]
                progress = (lambda _: None) if as_json else show.print_remark
                _run_checks(idle_gpus, inventory["variable"], state_gb, checks, progress)
    except KeyboardInterrupt:
        checks.append(
            AcceptanceCheck(
                "finished", "fail", "you stopped the test; nothing keeps running", "run it again"
            )
        )
        _print_report(facts, checks, as_json)
        return show.INTERRUPTED
    _print_report(facts, checks, as_json)
    return 0 if _has_passed(checks) else 1


def _run_checks(
    gpus: Sequence[DetectedGpu],
    visibility_variable: str,
    state_gb: float | None,
    checks: list[AcceptanceCheck],
    progress: Callable[[str], None],
) -> None:
    """Train on ``gpus`` undisturbed and with each fault in a temporary cluster, and then bare.

    Each result goes into ``checks`` at once, so that it survives an interruption.
    ``visibility_variable``: the variable that lists the GPUs, such as CUDA_VISIBLE_DEVICES.
    """
    gpu_ids = [gpu.id for gpu in gpus]
    # Limit the cluster to these GPUs, and leave no other vendor's list of visible GPUs.
    for vendor in VENDORS:
        os.environ.pop(vendor.visible, None)
    os.environ[visibility_variable] = ",".join(gpu_ids)
    size = judge_size(
        state_gb, gpus, free_bytes(Path("/dev/shm")), shutil.disk_usage(tempfile.gettempdir()).free
    )
    checks.append(size)
    if size.status == "fail":
        return
    arguments = [str(size.figures["bytes"]), visibility_variable]
    folder = Path(tempfile.mkdtemp(prefix="keepstep-doctor-"))
    try:
        with temporary_server(folder, "--nodes", "1", "--gpus-per-node", str(len(gpus))) as client:
            progress(
                f"training on GPU {', '.join(gpu_ids)} in a temporary cluster; "
                "all checks take a few minutes, or more with a large state ..."
            )
            undisturbed = run_job(client, "undisturbed", len(gpus), arguments)
            checks += judge_training(undisturbed, gpu_ids)
            for fault in EXPECTED_INCIDENTS:
                # The fault comes halfway through training, so test it only if a job gets that far.
                if undisturbed.values_by_rank("halfway"):
                    progress(f"training with the fault {fault} ...")
                    checks += judge_fault(
                        fault, run_job(client, fault, len(gpus), arguments), undisturbed
                    )
                else:
                    checks.append(
                        AcceptanceCheck(fault, "skipped", "training fails even without a fault")
                    )
        if not undisturbed.problem and not undisturbed.incidents:
            progress("training without KeepStep ...")
            checks += judge_timing(undisturbed, run_bare(len(gpus), arguments))
    except (TemporaryServerError, TimeoutError) as error:
        checks.append(AcceptanceCheck("cluster", "fail", str(error)))


def _has_passed(checks: Sequence[AcceptanceCheck]) -> bool:
    return all(check.status != "fail" for check in checks)


def _print_report(
    facts: Mapping[str, str], checks: Sequence[AcceptanceCheck], as_json: bool
) -> None:
    """Print the facts about the machine and the checks, without private data."""
    redact = redact_private_data
    facts = {name: redact(text) for name, text in facts.items()}
    checks = [
        replace(
            one,
            detail=redact(one.detail),
            remedy=one.remedy and redact(one.remedy),
            excerpt=redact(one.excerpt),
        )
        for one in checks
    ]
    if as_json:
        show.print_json(
            {
                "ok": _has_passed(checks),
                "machine": facts,
                "items": [asdict(check) for check in checks],
                # The CLI's other JSON lists have this field too.
                "next_cursor": None,
            }
        )
        return
    if facts:
        show.print_facts(facts.items())
        print()
    show.print_table(
        ("CHECK", "", "FOUND"),
        ((one.name, "FAIL" if one.status == "fail" else one.status, one.detail) for one in checks),
    )
    # The failed checks of one job have the same excerpt, so print each once, and an empty one
    # never.
    printed_excerpts = {""}
    for check in checks:
        if check.remedy:
            show.print_line(f"\n{check.name}: {check.remedy}")
        if check.excerpt not in printed_excerpts:
            printed_excerpts.add(check.excerpt)
            print(textwrap.indent(check.excerpt, "    "))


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


INVENTORY_S = 120  # a first import of torch from a network disk is slow
SETTINGS = re.compile("|".join(("(TORCH_)?[NR]CCL_", *VISIBILITY)))
OFFERS_GPUS = re.compile(r"--static_resource_list=(.*,)?GPU,[1-9]")  # an argument of Ray's raylet
ANONYMOUS = {"", "root", "user", "localhost"}  # these reveal nothing, and are words of messages too
SHORTEST_SECRET = 6  # hiding values such as "1" would garble the report


def find_gpus() -> tuple[dict[str, Any], list[DetectedGpu] | None]:
    """Ask a child process for this machine's GPUs.

    Return the raw result of ``workers.health.gpu_inventory``, and the GPUs in it. These are None if
    PyTorch is missing or supports no GPUs.
    """
    # Python's warnings would print paths in the home folder.
    with closing(ProbeProcess({"PYTHONWARNINGS": "ignore"})) as child:
        child.send("gpu_inventory.inventory")
        try:
            inventory = child.result(INVENTORY_S)
        except (ChildCallError, ChildProcessError, TimeoutError) as error:
            inventory = {
                "versions": {},
                "variable": "",
                "gpus": [],
                "error": f"the search failed: {error}",
            }
    if inventory["gpus"] is None:
        return inventory, None
    # PyTorch numbers the visible GPUs from 0. Get their ids in the variable that lists them, such
    # as CUDA_VISIBLE_DEVICES.
    names = usable_gpus(inventory["variable"], os.environ, len(inventory["gpus"])) or []
    return inventory, [
        DetectedGpu(name, **gpu) for name, gpu in zip(names, inventory["gpus"], strict=False)
    ]


def cluster_has_gpus() -> bool:
    """Return whether a Ray node on this machine offers GPUs, judging by the raylet's arguments.

    Such GPUs look idle between jobs and while ranks restart, but a job may take them at any time.
    """
    return any(
        OFFERS_GPUS.match(word)
        for process in psutil.process_iter(["cmdline"])
        for word in process.info["cmdline"] or ()
    )


def describe_machine(versions: Mapping[str, str | None], gpus: list[DetectedGpu]) -> dict[str, str]:
    """Return the facts about this machine that head the report, by their labels."""
    shm = shutil.disk_usage("/dev/shm")
    lock_limit, _hard_limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    rdma_devices = sorted(path.name for path in Path("/sys/class/infiniband").glob("*"))
    secret_names = find_secrets(os.environ)
    settings = [
        f"{name}={'<secret>' if name in secret_names else value}"
        for name, value in sorted(os.environ.items())
        if SETTINGS.match(name)
    ]
    return {
        "KeepStep": version("keepstep"),
        "Python": platform.python_version(),
        **{name: text or "not found" for name, text in versions.items()},
        "kernel": f"{platform.release()} {platform.machine()}",
        **{
            f"GPU {gpu.id}": gpu.name + (f", {format_bytes(gpu.memory)}" if gpu.memory else "")
            for gpu in gpus
        },
        "shared memory": f"{format_bytes(shm.free)} of {format_bytes(shm.total)} free",
        "locked memory": "unlimited"
        if lock_limit == resource.RLIM_INFINITY
        else format_bytes(lock_limit),
        "RDMA devices": ", ".join(rdma_devices) or "none",
        "settings": " ".join(settings) or "none",
    }


def redact_private_data(text: str) -> str:
    """Replace secrets from the environment, long keys, home folders, and the names of the user and
    the host.
    """
    secrets = [os.environ[name] for name in find_secrets(os.environ)]
    for secret in sorted(secrets, key=len, reverse=True):  # a long one may contain a short one
        if len(secret) >= SHORTEST_SECRET:
            text = text.replace(secret, "<secret>")
    replacements = {
        os.path.expanduser("~").rstrip("/"): "~",
        platform.node(): "<host>",
        platform.node().partition(".")[0]: "<host>",
    }
    with suppress(KeyError, OSError):  # a container's user may have no name
        replacements[getpass.getuser()] = "<user>"
    # ``ANONYMOUS`` names, such as root, reveal nothing and stay.
    for word in sorted(replacements.keys() - ANONYMOUS, key=len, reverse=True):
        # Match only where no letter or digit touches the word.
        text = re.sub(rf"(?<![^\W_]){re.escape(word)}(?![^\W_])", replacements[word], text)
    text = re.sub(r"/home/[^/\s]+", "~", text)
    # A run of 64 hex digits may be a token or a key.
    return re.sub(r"\b[0-9a-f]{64}\b", "<secret>", text)
