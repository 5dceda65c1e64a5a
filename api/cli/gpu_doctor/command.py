"""Runs the steps of `keepstep doctor --gpu` and prints the report. Progress goes to stderr, so that stdout is only the report."""

from __future__ import annotations

import os
import shutil
import tempfile
import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from api.cli.gpu_doctor import machine
from api.cli.gpu_doctor.checks import EXPECTED, Check, Gpu, judge_fault, judge_machine, judge_training, state_bytes
from api.cli.gpu_doctor.jobs import job_spec, run_job
from api.cli.temporary_server import NotStarted, NotStopped, temporary_server, time_limit
from keepstep.accelerators.vendors import NUMBERING, VENDORS
from keepstep.cli.output import show
from keepstep.system.free_memory import free_bytes

LIMIT_S = 25 * 60  # more than the limits of all steps together


def run(as_json: bool) -> int:
    """Return the exit code: 0 if no check failed, 1 if one did, 130 after Ctrl-C."""
    for name, value in NUMBERING.items():  # a number must mean the same GPU to us, to ranks and to nvidia-smi
        os.environ.setdefault(name, value)
    facts: dict[str, str] = {}
    checks: list[Check] = []
    try:
        with time_limit(LIMIT_S):
            found, gpus = machine.find_gpus()
            facts = machine.describe(found["versions"], gpus or [])
            checks += judge_machine(gpus, found["error"], machine.cluster_has_gpus())
            if gpus and _passed(checks):
                _test([gpu for gpu in gpus if not gpu.in_use], found["variable"], checks, (lambda _: None) if as_json else show.remark)
    except KeyboardInterrupt:
        checks.append(Check("finished", "fail", "you stopped the test; nothing keeps running", "run it again"))
        _print(facts, checks, as_json)
        return show.INTERRUPTED
    _print(facts, checks, as_json)
    return 0 if _passed(checks) else 1


def _test(gpus: Sequence[Gpu], variable: str, checks: list[Check], progress: Callable[[str], None]) -> None:
    """Add each result to ``checks`` at once, so that it survives an interruption."""
    ids = [gpu.id for gpu in gpus]
    for vendor in VENDORS:  # Ray refuses two lists that differ
        os.environ.pop(vendor.visible, None)
    os.environ[variable] = ",".join(ids)
    size = state_bytes(gpus, min(free_bytes(Path("/dev/shm")), shutil.disk_usage(tempfile.gettempdir()).free))
    folder = Path(tempfile.mkdtemp(prefix="keepstep-doctor-"))
    try:
        with temporary_server(folder, "--nodes", "1", "--gpus-per-node", str(len(gpus))) as client:
            progress(f"training on GPU {', '.join(ids)} in a temporary cluster; all checks take a few minutes ...")
            undisturbed = run_job(client, job_spec("undisturbed", len(gpus), size, variable))
            checks += judge_training(undisturbed, ids)
            for fault in EXPECTED:
                if undisturbed.values("halfway"):
                    progress(f"training with the fault {fault} ...")
                    checks += judge_fault(fault, run_job(client, job_spec(fault, len(gpus), size, variable)), undisturbed)
                else:
                    checks.append(Check(fault, "skipped", "training fails even without a fault"))
    except (NotStarted, TimeoutError) as error:
        checks.append(Check("cluster", "fail", str(error), "run `keepstep doctor`, which checks what a server needs"))
    except NotStopped as error:
        checks.append(Check("cleanup", "fail", str(error), f"run `keepstep down --state-dir {folder}`. If that hangs, reboot the machine"))


def _passed(checks: Sequence[Check]) -> bool:
    return all(check.status != "fail" for check in checks)


def _print(facts: Mapping[str, str], checks: Sequence[Check], as_json: bool) -> None:
    clean = machine.without_private
    facts = {name: clean(text) for name, text in facts.items()}
    checks = [replace(one, detail=clean(one.detail), remedy=one.remedy and clean(one.remedy), excerpt=clean(one.excerpt)) for one in checks]
    if as_json:
        show.as_json({"ok": _passed(checks), "machine": facts, "items": [asdict(check) for check in checks], "next_cursor": None})
        return
    if facts:
        show.facts(facts.items())
        print()
    show.table(("CHECK", "", "FOUND"), ((one.name, "FAIL" if one.status == "fail" else one.status, one.detail) for one in checks))
    shown = {""}
    for check in checks:
        if check.remedy:
            show.line(f"\n{check.name}: {check.remedy}")
        if check.excerpt not in shown:  # the checks of one job share theirs
            shown.add(check.excerpt)
            print(textwrap.indent(check.excerpt, "    "))
