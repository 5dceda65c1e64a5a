"""Runs the steps of `keepstep doctor --gpu` and prints the report.

Progress goes to stderr, so that stdout is only the report.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from api.cli.gpu_doctor import machine
from api.cli.gpu_doctor.checks import (
    EXPECTED_INCIDENTS,
    AcceptanceCheck,
    DetectedGpu,
    judge_fault,
    judge_machine,
    judge_size,
    judge_training,
)
from api.cli.gpu_doctor.jobs import run_bare, run_job
from api.cli.gpu_doctor.timing import judge_timing
from api.cli.temporary_server import TemporaryServerError, temporary_server, time_limit
from keepstep.cli.output import show
from keepstep.system.accelerators.vendors import NUMBERING, VENDORS
from keepstep.system.free_memory import free_bytes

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
            inventory, gpus = machine.find_gpus()
            facts = machine.describe_machine(inventory["versions"], gpus or [])
            checks += judge_machine(gpus, inventory["error"], machine.cluster_has_gpus())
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
    redact = machine.redact_private_data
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
