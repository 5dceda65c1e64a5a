"""Runs `keepstep doctor --gpu`: describes the machine, runs the cases, and prints the report.

Progress goes to stderr, so that stdout is only the report.
"""

import os
import shutil
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from api.cli.gpu_doctor.cases import list_cases
from api.cli.gpu_doctor.checks import (
    AcceptanceCheck,
    Inventory,
    judge_machine,
    judge_size,
    skip_case,
)
from api.cli.gpu_doctor.jobs import open_testbed
from api.cli.gpu_doctor.machine import (
    cluster_has_gpus,
    describe_machine,
    find_inventory,
    redact_private_data,
)
from api.cli.gpu_doctor.verdicts import judge_case, judge_costs
from api.cli.temporary_server import TemporaryServerError, time_limit
from keepstep.cli import show
from keepstep.system.accelerators.vendors import NUMBERING
from keepstep.system.resource_limits import free_bytes

TIME_LIMIT_S = 4 * 3600  # a last resort; the largest state that fits needs about half an hour


def run_gpu_doctor(
    venv: Path | None, state_gb: float | None, is_full: bool, on_cpu: bool, as_json: bool
) -> int:
    """Test this machine's GPUs and print the report.

    ``state_gb``: the size of the state whose costs are measured; None chooses one that fits.
    ``on_cpu``: run tiny models without a GPU, which tests only the doctor itself.
    Return the exit code: 0 if no check failed, 1 if one did, 130 after Ctrl-C.
    """
    # A number must mean the same GPU to us, to ranks and to nvidia-smi.
    for name, value in NUMBERING.items():
        os.environ.setdefault(name, value)
    facts: dict[str, str] = {}
    checks: list[AcceptanceCheck] = []
    progress = (lambda _: None) if as_json else show.print_remark
    try:
        with time_limit(TIME_LIMIT_S):
            inventory = find_inventory(venv)
            facts = describe_machine(inventory)
            if on_cpu:
                inventory = replace(inventory, gpus=[])
            else:
                checks += judge_machine(inventory, cluster_has_gpus())
            if _has_passed(checks):
                # Each check goes into the list at once, so that it survives an interruption.
                checks += _run_cases(inventory, state_gb, is_full, progress)
    except (TemporaryServerError, TimeoutError) as error:
        checks.append(AcceptanceCheck("cluster", "fail", str(error)))
    except KeyboardInterrupt:
        detail = "you stopped the test; nothing keeps running"
        checks.append(AcceptanceCheck("finished", "fail", detail, "run it again"))
        _print_report(facts, checks, as_json)
        return show.INTERRUPTED
    _print_report(facts, checks, as_json)
    return 0 if _has_passed(checks) else 1


def _run_cases(
    inventory: Inventory, state_gb: float | None, is_full: bool, progress: Callable[[str], None]
) -> Iterator[AcceptanceCheck]:
    """Run each case on the idle GPUs, in a temporary cluster, and yield its checks."""
    free_disk_bytes = shutil.disk_usage(tempfile.gettempdir()).free
    size = judge_size(state_gb, inventory.idle_gpus, free_bytes(Path("/dev/shm")), free_disk_bytes)
    yield size
    if size.status == "fail":
        return
    gpu_bytes = min((gpu.memory for gpu in inventory.idle_gpus), default=0)
    cases = list_cases(is_full, int(size.figures["bytes"]), gpu_bytes)
    with open_testbed(inventory) as testbed:
        for number, case in enumerate(cases, 1):
            if skipped := skip_case(case, inventory):
                yield skipped
                continue
            progress(f"case {number} of {len(cases)}: {case.name} ...")
            began_at = time.monotonic()
            job = testbed.run_job(case)
            bare = testbed.run_bare(case.bare_case) if case.bare_case and not job.problem else None
            seconds = round(time.monotonic() - began_at, 1)
            yield replace(judge_case(case, job, bare), figures={"seconds": seconds})
            if case.measures_costs and bare and not bare.problem:
                yield from judge_costs(case, job, bare)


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
