"""`keepstep doctor --gpu` passes only what it has seen work, and its report reveals nothing private."""

import json
import os
import platform
import subprocess
import sys
from dataclasses import replace
from itertools import accumulate
from typing import Any

import pytest

from api.cli.gpu_doctor.cases import Case
from api.cli.gpu_doctor.checks import DetectedGpu, Inventory, judge_machine, judge_size, skip_case
from api.cli.gpu_doctor.machine import describe_machine, find_inventory, redact_private_data
from api.cli.gpu_doctor.verdicts import HANG_LIMIT_S, CaseResult, judge_case, judge_costs

GB = 10**9
IDLE, BUSY = DetectedGpu("0", "H100", 80 * GB, False), DetectedGpu("1", "H100", 80 * GB, True)
KILL = {
    "class": "infrastructure", "cause": "signal", "blamed_rank": 1, "message": "killed", "phases_ms": {"detect": 9000.0},
    "restored_from": "memory", "verification": "exact", "verification_detail": "",
}  # fmt: skip
CLOSE, UNVERIFIED, DIFFERS = ({"verification": verdict} for verdict in ("close", "unverified", "differs"))
ASSERT = {"class": "user_error", "cause": "exception", "verification": None}
EXACT = Case("exact", "", is_exact=True)
TEN_KILLS = Case("ten kills", "", ("kill",) * 10)
FORGETS = Case("forgets", "", ("forget data",))
FREEZES = Case("freezes", "", ("freeze",))
ASSERTS = Case("asserts", "", ("assert",))


def make_result(case, *incidents, weights=7, resumed_bytes=GB, devices=("cuda:0", "cuda:1"), **fields):
    """Return the result of two ranks. Each of the ``incidents`` says how it differs from a well handled kill."""
    reports = [{"rank": rank, "start": 0, "device": device, "weights": weights} for rank, device in enumerate(devices)]
    reports += [{"rank": 1, "start": start, "step": 1, "peak_bytes": peak} for start, peak in enumerate((GB, resumed_bytes))]
    whole = [KILL | {"last_step": step} | incident for (_, step), incident in zip(case.plan["faults"], incidents, strict=False)]
    return replace(CaseResult(None, 2, reports, incidents=whole), **fields)


def assert_checks(checks: Any, statuses: str, words: str) -> None:
    """``statuses``: one word per check, in order. ``words``: a part of their details."""
    checks = list(checks)
    assert " ".join(check.status for check in checks) == statuses
    assert words in " ".join(check.detail for check in checks)
    assert all(bool(check.remedy) == (check.status == "fail") for check in checks)


@pytest.mark.parametrize(
    ("gpus", "used_by_ray", "statuses", "words"),
    [
        ([], False, "fail", "usable. error 802"),
        ([IDLE], True, "fail", "a running Ray cluster"),
        ([BUSY], False, "fail", "use every GPU"),
        ([IDLE, BUSY], False, "pass skipped skipped", "1 of 2 are idle: GPU 0"),
        ([IDLE], False, "pass skipped", "one GPU cannot show"),
    ],
)
def test_only_idle_gpus_are_tested(gpus: list[DetectedGpu], used_by_ray: bool, statuses: str, words: str) -> None:
    assert_checks(judge_machine(Inventory(gpus=gpus, error="error 802"), used_by_ray), statuses, words)


@pytest.mark.parametrize(
    ("wanted_gb", "gpus", "shm_gb", "disk_gb", "status", "words"),
    [
        (None, [IDLE] * 8, 999, 999, "pass", "32 GB of state"),
        (None, [IDLE] * 8, 8, 999, "pass", "2 GB of state"),
        (None, [IDLE], 0, 999, "fail", "shared memory"),
        (100, [IDLE] * 8, 999, 999, "pass", "100 GB of state"),
        (100, [IDLE, replace(IDLE, memory=24 * GB)], 999, 999, "fail", "GPU memory allows up to 8 GB"),
        (100, [IDLE] * 8, 200, 999, "fail", "(/dev/shm) allows up to 50 GB"),
        (100, [IDLE] * 8, 999, 30, "fail", "(TMPDIR) allows up to 10 GB"),
    ],
)
def test_the_state_must_fit(wanted_gb: float | None, gpus: list[DetectedGpu], shm_gb: int, disk_gb: int, status: str, words: str) -> None:
    assert_checks([judge_size(wanted_gb, gpus, shm_gb * GB, disk_gb * GB)], status, words)


def test_a_case_is_skipped_without_its_libraries() -> None:
    case = Case("JAX", "", libraries=("jax",), gpu_libraries=("jax for GPUs",))
    assert skip_case(case, Inventory(versions={"jax": "1"})) is None
    assert_checks([skip_case(case, Inventory(versions={"jax": "1"}, gpus=[IDLE]))], "skipped", "not installed: jax for GPUs")


@pytest.mark.parametrize(
    ("case", "job", "status", "words"),
    [
        (EXACT, make_result(EXACT, {}), "pass", "kill: exact; the weights of a bare run"),
        (EXACT, make_result(EXACT, {}, problem="it FAILED"), "fail", "it FAILED"),
        (EXACT, make_result(EXACT), "fail", "0 incidents after 1 faults"),
        (EXACT, make_result(EXACT, CLOSE), "fail", "only 0 of 1 resumes were exact"),
        (EXACT, make_result(EXACT, {}, weights=8), "fail", "not those of a bare run"),
        (EXACT, make_result(EXACT, {"blamed_rank": 0}), "fail", "rank 0 instead of"),
        (EXACT, make_result(EXACT, {"cause": "hardware"}), "fail", "hardware, rank 1 instead of"),
        (EXACT, make_result(EXACT, {"last_step": 2}), "fail", "before the doctor's fault"),
        (EXACT, make_result(EXACT, {"restored_from": "storage"}), "fail", "came from storage"),
        (EXACT, make_result(EXACT, {}, resumed_bytes=2 * GB), "fail", "needed 2 GB of GPU memory"),
        (EXACT, make_result(EXACT, {}, devices=("cuda:0", "cuda:0")), "fail", "ranks share a GPU"),
        (EXACT, make_result(EXACT, {}, warnings=["room for only 1"]), "fail", "room for only 1"),
        (TEN_KILLS, make_result(TEN_KILLS, *[CLOSE] * 9, UNVERIFIED), "pass", "close (9 times); kill: unverified"),
        (TEN_KILLS, make_result(TEN_KILLS, *[CLOSE] * 8, UNVERIFIED, UNVERIFIED), "fail", "only 8 of 10"),
        (TEN_KILLS, make_result(TEN_KILLS, *[CLOSE] * 9, DIFFERS), "fail", "kill: the resume was judged differs"),
        (FORGETS, make_result(FORGETS, DIFFERS), "pass", "forget data: differs"),
        (FORGETS, make_result(FORGETS, UNVERIFIED), "fail", "judged unverified"),
        (FREEZES, make_result(FREEZES, {"cause": "hang"}), "pass", "freeze: exact"),
        (FREEZES, make_result(FREEZES, {"cause": "hang", "phases_ms": {"detect": HANG_LIMIT_S * 1000}}), "fail", "only the time limit"),
        (ASSERTS, make_result(ASSERTS, ASSERT, problem="it FAILED"), "pass", "assert: user_error"),
        (ASSERTS, make_result(ASSERTS, ASSERT, node_problems=["XID 43"]), "fail", "out of service: XID 43"),
        (ASSERTS, make_result(ASSERTS, ASSERT | {"class": "infrastructure"}), "fail", "instead of user_error"),
    ],
)
def test_each_case_is_judged(case: Case, job: CaseResult, status: str, words: str) -> None:
    assert_checks([judge_case(case, job, bare=make_result(case))], status, words)


def time_steps(seconds, **fields):
    """Return one rank's run whose steps take these ``seconds``, and which restarts 3 s after the last."""
    ends = list(accumulate(seconds))
    reports = [{"rank": 0, "start": 0, "step": step, "at": at} for step, at in enumerate(ends, 1)]
    return CaseResult(
        None, 1, [*reports, {"fault": "kill", "at": ends[-1]}, {"rank": 0, "start": 1, "step": 1, "at": ends[-1] + 3}], **fields
    )


def test_costs_are_measured_on_whole_steps() -> None:
    after_a_snapshot = [1.25, 1.5, 1, 1, 1, 1, 1, 1]
    job = time_steps([9] * 8 + after_a_snapshot * 6, checkpoints=[{"bytes": GB, "write_seconds": 4.0}])
    costs = judge_costs(Case("costs", "", snapshot_every=8), job, bare=time_steps([9] * 5 + [0.75] * 25))
    assert {check.name: check.figures for check in costs} == {
        "step": {"bare_s": 0.75, "step_s": 1},
        "snapshot": {"cost_s": 0.75},
        "checkpoint": {"write_s": 4},
        "restart": {"restart_s": 3},
    }


def write_python(folder, gpus):
    """Write a program that answers as a Python whose PyTorch sees so many GPUs."""
    gpu = {"name": "H100", "memory": 80 * GB, "uuid": "GPU-1", "in_use": False}
    answer = {"venv": str(folder), "versions": {"torch": "2", "HIP": ""}, "gpus": [gpu] * gpus, "error": ""}
    (folder / "bin").mkdir(parents=True)
    (folder / "bin/python3").write_text(f"#!/bin/sh\necho '{json.dumps(answer)}'")
    (folder / "bin/python3").chmod(0o755)


@pytest.mark.slow
def test_ranks_get_the_python_on_the_path_unless_another_is_named(tmp_path, monkeypatch) -> None:
    write_python(tmp_path / "active", gpus=1)
    write_python(tmp_path / "named", gpus=0)
    monkeypatch.setenv("PATH", str(tmp_path / "active/bin"))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert (find_inventory(None).venv, find_inventory(None).gpus) == (str(tmp_path / "active"), [IDLE])
    assert find_inventory(tmp_path / "named").venv == str(tmp_path / "named")
    assert find_inventory(tmp_path).error == f"{tmp_path}/bin has no Python"


def test_the_report_has_nothing_private(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"HOME": "/nfs/a17", "LOGNAME": "ada", "HF_TOKEN": "hf_12345", "NCCL_X_KEY": "12", "NCCL_DEBUG": "INFO"}.items():
        monkeypatch.setenv(name, value)
    text = f"/nfs/a17/x.py /home/bob/y.py /tmp/torchinductor_ada adapter hf_12345 {'ab' * 32} 12"
    assert redact_private_data(text) == "~/x.py ~/y.py /tmp/torchinductor_<user> adapter <secret> <secret> 12"
    assert redact_private_data(f"{platform.node()}:7 NCCL INFO") in ("<host>:7 NCCL INFO", "localhost:7 NCCL INFO")
    assert {"NCCL_DEBUG=INFO", "NCCL_X_KEY=<secret>"} <= set(describe_machine(Inventory())["settings"].split())


@pytest.mark.exhaustive
def test_without_a_gpu_it_names_the_remedy_and_never_loads_torch() -> None:
    program = "import sys; sys.modules['torch'] = None; from keepstep.cli.main import main; main()"
    env = os.environ | {"CUDA_VISIBLE_DEVICES": "", "HIP_VISIBLE_DEVICES": "-1", "NCCL_TOPO_FILE": os.path.expanduser("~/topo.xml")}
    done = subprocess.run([sys.executable, "-c", program, "doctor", "--gpu", "--json"], env=env, capture_output=True, text=True)
    report = json.loads(done.stdout)
    assert (done.returncode, done.stderr, report["ok"]) == (1, "", False)
    assert [(item["name"], "torch" in item["remedy"]) for item in report["items"]] == [("GPUs", True)]
    assert "NCCL_TOPO_FILE=~/topo.xml" in report["machine"]["settings"]
