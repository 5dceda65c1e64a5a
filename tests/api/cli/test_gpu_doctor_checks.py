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

from api.cli.gpu_doctor.checks import (
    CHECKPOINT_STEP,
    SNAPSHOT_EVERY,
    DetectedGpu,
    DoctorJobResult,
    judge_fault,
    judge_machine,
    judge_size,
    judge_timing,
    judge_training,
)
from api.cli.gpu_doctor.command import describe_machine, redact_private_data

GB = 10**9
IDLE, BUSY = DetectedGpu("0", "H100", 80 * GB, False), DetectedGpu("1", "H100", 80 * GB, True)
RANK = {"halfway": "aa", "weights": "bb", "finite": True}
HEALTHY_JOB = DoctorJobResult(None, [RANK | {"gpu": "2"}, RANK | {"gpu": "3"}], log="the last line")
KILL = {
    "class": "infrastructure", "cause": "signal", "blamed_rank": 1, "drill": "kill", "message": "killed", "excerpt": "", "last_step": 6,
    "phases_ms": {"detect": 9000.0}, "recovery_seconds": 12.0, "lost_steps": 0, "restored_from": "memory", "verification": "exact",
}  # fmt: skip
ASSERT = KILL | {"class": "user_error", "cause": "exception", "drill": None}
INCIDENTS = {"kill": KILL, "hang": KILL | {"cause": "hang", "drill": "hang"}, "assert": ASSERT}


def with_last_rank(job: DoctorJobResult = HEALTHY_JOB, **values: Any) -> DoctorJobResult:
    return replace(job, ranks=[job.ranks[0], job.ranks[1] | values])


def job_after_fault(fault: str, **fields: Any) -> DoctorJobResult:
    return replace(HEALTHY_JOB, incidents=[INCIDENTS[fault] | fields])


def assert_checks(checks: Any, statuses: str, words: str) -> None:
    """``statuses``: one word per check, in order. ``words``: a part of their details."""
    checks = list(checks)
    assert " ".join(check.status for check in checks) == statuses
    assert words in " ".join(check.detail for check in checks)
    assert all(bool(check.remedy) == (check.status == "fail") for check in checks)


@pytest.mark.parametrize(
    ("gpus", "used_by_ray", "statuses", "words"),
    [
        (None, False, "fail", "only for CPUs"),
        ([], False, "fail", "no GPU: error 802"),
        ([IDLE], True, "fail", "a running Ray cluster"),
        ([BUSY], False, "fail", "use every GPU"),
        ([IDLE, BUSY], False, "pass skipped", "1 of 2 are idle: GPU 0"),
    ],
)
def test_only_idle_gpus_are_tested(gpus: list[DetectedGpu] | None, used_by_ray: bool, statuses: str, words: str) -> None:
    assert_checks(judge_machine(gpus, "error 802", used_by_ray), statuses, words)


@pytest.mark.parametrize(
    ("wanted_gb", "gpus", "shm_gb", "disk_gb", "status", "words"),
    [
        (None, [IDLE] * 8, 999, 999, "pass", "32 GB of state"),
        (None, [IDLE] * 8, 8, 999, "pass", "2 GB of state"),
        (None, [IDLE], 0, 999, "fail", "shared memory"),
        (100, [IDLE] * 8, 999, 999, "pass", "100 GB of state"),
        (100, [IDLE, replace(IDLE, memory=16 * GB)], 999, 999, "fail", "GPU memory allows up to 8 GB"),
        (100, [IDLE] * 8, 200, 999, "fail", "(/dev/shm) allows up to 50 GB"),
        (100, [IDLE] * 8, 999, 30, "fail", "(TMPDIR) allows up to 10 GB"),
    ],
)
def test_the_state_must_fit(wanted_gb: float | None, gpus: list[DetectedGpu], shm_gb: int, disk_gb: int, status: str, words: str) -> None:
    assert_checks([judge_size(wanted_gb, gpus, shm_gb * GB, disk_gb * GB)], status, words)


@pytest.mark.parametrize(
    ("job", "statuses", "words"),
    [
        (HEALTHY_JOB, "pass pass", "rank 1 on GPU 3"),
        (DoctorJobResult("the job is still PENDING", [{}, {}]), "fail skipped", "PENDING"),
        (DoctorJobResult(None, [HEALTHY_JOB.ranks[0], {"gpu": "3"}]), "fail pass", "no weights"),
        (job_after_fault("kill"), "fail pass", "needed a restart"),
        (with_last_rank(weights="cc"), "fail pass", "differ between ranks"),
        (with_last_rank(finite=False), "fail pass", "not finite"),
        (with_last_rank(gpu="2"), "pass fail", "use 2, 2 instead of GPU 2, 3"),
        (with_last_rank(gpu=None), "pass fail", "the CPU"),
    ],
)
def test_training_is_judged(job: DoctorJobResult, statuses: str, words: str) -> None:
    assert_checks(judge_training(job, ["2", "3"]), statuses, words)


def time_steps(seconds: list[float], **fields: Any) -> DoctorJobResult:
    """Return a job whose first step began at Unix time 0."""
    return DoctorJobResult(None, [{"began_at": list(accumulate(seconds, initial=0.0))}], **fields)


# A snapshot adds 0.25 s to its own step, and 0.5 s to the next. From 46.5 s on, a write slows down three steps.
WITH_SNAPSHOTS = [1 + {0: 0.25, 1: 0.5}.get(step % SNAPSHOT_EVERY, 0) for step in range(1, CHECKPOINT_STEP)]
CHECKPOINT = {"step": CHECKPOINT_STEP, "bytes": GB, "write_seconds": 4.0, "committed_at": "1970-01-01T00:00:51Z"}
JOB_WITH_SAVES = time_steps([*WITH_SNAPSHOTS, 2, 2, 2, 1, 1], checkpoints=[CHECKPOINT | {"step": 47}, CHECKPOINT])
BASELINE_JOB = time_steps([9] * 5 + [0.75] * 25)


def test_costs_are_measured_on_whole_steps() -> None:
    assert {check.name: check.figures for check in judge_timing(JOB_WITH_SAVES, BASELINE_JOB)} == {
        "step": {"bare_s": 0.75, "step_s": 1},
        "snapshot": {"cost_s": 0.75},
        "checkpoint": {"write_s": 4, "step_s": 2},
    }


@pytest.mark.parametrize(
    ("job", "bare", "statuses", "words"),
    [
        (JOB_WITH_SAVES, DoctorJobResult("it failed", [{}]), "fail pass pass", "it failed"),
        (replace(JOB_WITH_SAVES, warnings=["room for only 1"]), BASELINE_JOB, "pass fail pass", "room for only 1"),
        (replace(JOB_WITH_SAVES, checkpoints=JOB_WITH_SAVES.checkpoints[:1]), BASELINE_JOB, "pass pass fail", "none was written"),
    ],
)
def test_what_was_not_measured_fails(job: DoctorJobResult, bare: DoctorJobResult, statuses: str, words: str) -> None:
    assert_checks(judge_timing(job, bare), statuses, words)


def test_one_gpu_says_what_it_cannot_show() -> None:
    assert_checks(judge_training(replace(HEALTHY_JOB, ranks=HEALTHY_JOB.ranks[:1]), ["2"]), "pass pass skipped", "one GPU cannot show")


@pytest.mark.parametrize(
    ("fault", "job", "statuses", "words"),
    [
        ("kill", job_after_fault("kill"), "pass pass pass", "12.00 s (detect 9.00), 0 steps lost"),
        ("kill", job_after_fault("kill", lost_steps=1), "pass pass pass", "1 step lost"),
        ("kill", HEALTHY_JOB, "fail skipped skipped", "no incident"),
        ("kill", job_after_fault("kill", blamed_rank=0), "fail pass pass", "rank 0 instead of"),
        ("kill", job_after_fault("kill", cause="hardware"), "fail pass pass", "hardware, rank 1 instead of"),
        ("kill", job_after_fault("kill", drill=None), "fail pass pass", "did not cause"),
        ("kill", job_after_fault("kill", lost_steps=3), "pass fail pass", "3 steps lost"),
        ("kill", job_after_fault("kill", restored_from="storage"), "pass fail pass", "from storage"),
        ("kill", job_after_fault("kill", verification="differs"), "pass fail pass", "verification: differs"),
        ("kill", job_after_fault("kill", recovery_seconds=None), "pass fail pass", "did not continue"),
        ("kill", replace(HEALTHY_JOB, incidents=[KILL, KILL]), "pass fail pass", "after one restart"),
        ("kill", DoctorJobResult("it FAILED", [{"halfway": "aa"}] * 2, [KILL]), "pass fail skipped", "it FAILED"),
        ("kill", with_last_rank(job_after_fault("kill"), weights="cc"), "pass pass fail", "were equal before the fault"),
        ("kill", with_last_rank(job_after_fault("kill"), weights="cc", halfway="dd"), "pass pass fail", "even before the fault"),
        ("hang", job_after_fault("hang"), "pass pass pass", "proved in 9.00 s"),
        ("hang", job_after_fault("hang", phases_ms={"detect": 60050.0}), "fail pass pass", "only the time limit"),
        ("assert", job_after_fault("assert"), "pass", "user_error, exception, rank 1, after step 6"),
        ("assert", job_after_fault("assert", cause="signal"), "fail", "instead of user_error, exception"),
        ("assert", job_after_fault("assert", **{"class": "infrastructure"}), "fail", "instead of user_error"),
        ("assert", replace(job_after_fault("assert"), ranks=[{}, {}]), "fail", "did not cause"),
    ],
)
def test_each_fault_is_judged(fault: str, job: DoctorJobResult, statuses: str, words: str) -> None:
    assert_checks(judge_fault(fault, job, HEALTHY_JOB), statuses, words)


def test_the_report_has_nothing_private(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"HOME": "/nfs/a17", "LOGNAME": "ada", "HF_TOKEN": "hf_12345", "NCCL_X_KEY": "12", "NCCL_DEBUG": "INFO"}.items():
        monkeypatch.setenv(name, value)
    text = f"/nfs/a17/x.py /home/bob/y.py /tmp/torchinductor_ada adapter hf_12345 {'ab' * 32} 12"
    assert redact_private_data(text) == "~/x.py ~/y.py /tmp/torchinductor_<user> adapter <secret> <secret> 12"
    assert redact_private_data(f"{platform.node()}:7 NCCL INFO") in ("<host>:7 NCCL INFO", "localhost:7 NCCL INFO")
    assert {"NCCL_DEBUG=INFO", "NCCL_X_KEY=<secret>"} <= set(describe_machine({}, [])["settings"].split())


@pytest.mark.exhaustive
def test_without_a_gpu_it_names_the_remedy_and_never_loads_torch() -> None:
    program = "import sys; sys.modules['torch'] = None; from keepstep.cli.main import main; main()"
    env = os.environ | {"CUDA_VISIBLE_DEVICES": "", "HIP_VISIBLE_DEVICES": "-1", "NCCL_TOPO_FILE": os.path.expanduser("~/topo.xml")}
    done = subprocess.run([sys.executable, "-c", program, "doctor", "--gpu", "--json"], env=env, capture_output=True, text=True)
    report = json.loads(done.stdout)
    assert (done.returncode, done.stderr, report["ok"]) == (1, "", False)
    assert [(item["name"], "torch" in item["remedy"]) for item in report["items"]] == [("GPUs", True)]
    assert "NCCL_TOPO_FILE=~/topo.xml" in report["machine"]["settings"]
