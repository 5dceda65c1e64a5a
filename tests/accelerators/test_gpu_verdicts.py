"""A GPU error gets the same verdict as an exception, as the watchdog's abort, and as a traceback behind a shell.

recorded/ has what the CUDA build of PyTorch printed on the stand-in, with shorter paths and only the first of the C++ frames.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.frameworks.registry import ABORTED_BY_JAX
from keepstep.protocol.report import ErrorReport
from keepstep.system.accelerators import error_texts as texts
from keepstep.system.accelerators.error_texts import ErrorText, GpuFault
from keepstep.system.accelerators.vendors import VENDORS
from tests.workers.make import NOW, PEER_GONE, TRAINS, change_group, ended, error, observe, rank, status
from workers.contract.health import NodeFault
from workers.contract.messages import FollowUp, Outcome, RankReport
from workers.logs.parsing import FatalLineBuffer
from workers.policy.diagnosis.gpu_faults import MEANINGS
from workers.policy.diagnosis.verdict import is_secondary_failure, judge_failure
from workers.policy.machine import decide_group
from workers.policy.model.group import Group
from workers.policy.model.observation import HealthReading
from workers.policy.model.states import Training
from workers.policy.recovery.node_faults import LATE_FAULT_S

RECORDED = Path(__file__).parent / "recorded"
# The class and the cause of a verdict.
HARDWARE, NETWORK = ("infrastructure", "hardware"), ("infrastructure", "network")
USER, MEMORY, UNKNOWN = ("user_error", "exception"), ("out_of_memory", "exception"), ("unknown", "exception")
ILLEGAL_ACCESS = ("user_error", "illegal_access")
CPP_FRAMES = "frame #1: <unknown function> + 0x1a (0x7f00 in libtorch_cuda.so)\n" * 500
ECC = "CUDA error: uncorrectable ECC error encountered"
ASSERTION = "Indexing.cu:1553: indexSelect: block: [4,0,0], thread: [96,0,0] Assertion `srcIndex < srcSelectDimSize` failed."
NCCL = "NCCL error in: NCCLUtils.cpp:92, {}, NCCL version 2.30.7\nncclError: It failed.\nLast error:\n{}"
MESSAGE_PREFIXES = {texts.CUDA: "CUDA error: ", texts.HIP: "HIP error: ", texts.NCCL: "NCCL error: ", texts.ROCR: "Fault by GPU node-2 "}
KNOWN_ERRORS = {MESSAGE_PREFIXES.get(source, "") + row.text: row for vendor in VENDORS for source in vendor.errors for row in source.texts}


def rank_that_printed(output: str, code: int = -6, number: int = 1, chunk_bytes: int = 4096, **changes: object) -> RankReport:
    """Return a rank that printed ``output`` and ended."""
    words, data = FatalLineBuffer(), output.encode()
    for at in range(0, len(data), chunk_bytes):
        words.feed(data[at : at + chunk_bytes], NOW)
    return ended(number, code, last_words=words.find_failure_lines(NOW, None), tail="\n".join(output.splitlines()[-50:]), **changes)


def watchdog_output(message: str) -> str:
    """Return what a rank prints when NCCL's watchdog aborts it with ``message``."""
    return (RECORDED / "ecc.txt").read_text().replace(ECC, message) + CPP_FRAMES


def reports_for_each_ending(message: str) -> list[RankReport]:
    raised = error("RuntimeError", message)
    behind_shell = f"Traceback (most recent call last):\n[rank1]: RuntimeError: {message}\n{CPP_FRAMES}"
    return [
        ended(1, 1, error=raised),
        rank_that_printed(watchdog_output(message)),
        rank_that_printed(watchdog_output(message), error=raised),
        rank_that_printed(behind_shell, 1),
    ]


def class_of(*ranks: RankReport) -> tuple[str, str]:
    verdict = judge_failure(ranks)
    return verdict.kind, verdict.cause


@pytest.mark.parametrize(("message", "row"), KNOWN_ERRORS.items(), ids=KNOWN_ERRORS)
def test_each_known_error_gets_its_class_however_the_rank_ends(message: str, row: ErrorText) -> None:
    for report in reports_for_each_ending(f"{message} (more)"):
        assert class_of(report) == MEANINGS[row.fault][:2]
        assert is_secondary_failure(report) == (row.fault in (GpuFault.LOST_PEER, GpuFault.TIMEOUT))
        assert row.text in judge_failure([report]).excerpt


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error", HARDWARE),
        ("Unexpected error from cudaGetDeviceCount(). Error 802: system not yet initialized", HARDWARE),
        ("Triton Error [CUDA]: an illegal memory access was encountered", ILLEGAL_ACCESS),
        ("CUDA error: an error of a future version", UNKNOWN),
        (NCCL.format("unhandled system error", ""), NETWORK),
        (NCCL.format("unhandled system error", "socketStartConnect: Connection refused"), UNKNOWN),
        (NCCL.format("unhandled cuda error", "Cuda failure 2 'out of memory'"), MEMORY),
        (NCCL.format("unhandled cuda error", "Cuda failure 'uncorrectable NVLink error detected during the execution'"), HARDWARE),
        (NCCL.format("unhandled cuda error", "Failed to bind NVLink SHARP (NVLS) of size 8 : CUDA error 2 'out of memory'."), HARDWARE),
        (NCCL.format("invalid usage", "Duplicate GPU detected : rank 0 and rank 1 both on CUDA device 1000"), USER),
    ],
)
def test_the_most_specific_part_of_a_message_decides_its_class(message: str, expected: tuple[str, str]) -> None:
    reports = reports_for_each_ending(message)
    assert {class_of(report) for report in reports} == {expected}
    assert len({judge_failure([report]).signature for report in reports}) == 1 or expected == MEMORY


@pytest.mark.parametrize("chunk_bytes", [7, 100_000])
@pytest.mark.parametrize(
    ("name", "code", "expected", "is_secondary", "words"),
    [
        ("ecc", -6, HARDWARE, False, f'rank 1 failed with "{ECC}"'),
        ("assert", -6, USER, False, "CUDA error: device-side assert triggered"),
        ("lost-peer", -6, UNKNOWN, True, "remote process exited"),
        ("timeout", 134, UNKNOWN, True, "collective operation timeout"),
        ("system-error", 1, NETWORK, False, "unhandled system error"),
    ],
)
def test_recorded_pytorch_output_gets_its_class_and_evidence(
    name: str, code: int, expected: tuple[str, str], is_secondary: bool, words: str, chunk_bytes: int
) -> None:
    report = rank_that_printed((RECORDED / f"{name}.txt").read_text(), code, chunk_bytes=chunk_bytes)
    assert (class_of(report), is_secondary_failure(report)) == (expected, is_secondary)
    assert words in judge_failure([report]).evidence


PAGE_FAULT = "Memory access fault by GPU node-1 (Agent handle: 0x5) on address 0x7. Reason: Page not present or supervisor privilege.\n"
GPU_HANG = "\r 41%|###| 366/903HW Exception by GPU node-9 (Agent handle: 0x6) reason :GPU Hang\n"
SHM_FULL = NCCL.format("unhandled system error", "Error while creating shared memory segment, error: No space left on device (28)")
USER_BUG = error("ValueError", "bad sample")
WRAPPED_ECC = ErrorReport("RuntimeError", "failed", f"torch.AcceleratorError: {ECC}\n\nRuntimeError: failed", "a.py:1")
CASES = {
    "an AMD GPU hangs": (rank_that_printed(GPU_HANG), HARDWARE),
    "an AMD GPU hangs after a kernel's page fault": (rank_that_printed(PAGE_FAULT + GPU_HANG), ILLEGAL_ACCESS),
    "cuBLAS fails after an assert": (
        rank_that_printed(ASSERTION, 1, error=error("RuntimeError", "CUDA error: CUBLAS_STATUS_NOT_INITIALIZED")),
        USER,
    ),
    "another backend error": (ended(1, 1, error=error("torch.distributed.DistBackendError", "communicator was aborted")), UNKNOWN),
    "NCCL finds /dev/shm full": (ended(1, 1, error=error("DistBackendError", SHM_FULL)), ("disk_full", "disk_full")),
    "the script wraps the error": (ended(1, 1, error=WRAPPED_ECC), HARDWARE),
    "a source line in the traceback quotes an ECC error": (
        ended(1, 1, error=replace(USER_BUG, traceback=f"    expect('{ECC}')\nValueError: bad sample")),
        USER,
    ),
    "a bug follows a handled out-of-memory error": (
        ended(1, 1, error=replace(USER_BUG, traceback="RuntimeError: CUDA error: out of memory\nValueError")),
        USER,
    ),
    "the script's error only resembles a CUDA error": (ended(1, 1, error=error("OSError", "/data/cuda/x: unknown error")), USER),
    "the script logs an ECC error and exits": (rank_that_printed(f"we retry after {ECC}\n", 1), ("user_error", "exit_code")),
    "the script logs an ECC error and aborts": (rank_that_printed(f"we retry after {ECC}\n"), ("infrastructure", "signal")),
    "an NCCL abort follows the script's bug": (
        rank_that_printed(watchdog_output("NCCL error: unhandled system error"), error=USER_BUG),
        USER,
    ),
    "an ECC error causes the script's exception": (rank_that_printed(watchdog_output(ECC), error=USER_BUG), HARDWARE),
    "JAX aborts the rank": (ended(1, -6, error=USER_BUG, tail=ABORTED_BY_JAX), ("infrastructure", "signal")),
    "SIGKILL follows an ECC error": (
        rank_that_printed(watchdog_output(ECC), -9, error=error("RuntimeError", ECC)),
        ("infrastructure", "signal"),
    ),
    "the job has no GPUs": (ended(1, 1, error=error("RuntimeError", "No CUDA GPUs are available")), USER),
}


@pytest.mark.parametrize(("report", "expected"), CASES.values(), ids=CASES)
def test_mixed_or_misleading_evidence_gets_the_class_of_the_root_cause(report: RankReport, expected: tuple[str, str]) -> None:
    assert class_of(report) == expected


@pytest.mark.parametrize("message", ["NCCL error: unhandled system error", "Watchdog caught collective operation timeout", PEER_GONE])
def test_a_rank_that_ends_first_because_of_another_is_not_blamed(message: str) -> None:
    assert (
        judge_failure([rank_that_printed(watchdog_output(message), number=0, at=NOW - 5), rank_that_printed(watchdog_output(ECC))]).rank
        == 1
    )


def test_the_excerpt_has_the_message_and_the_assertion() -> None:
    verdict = judge_failure([rank_that_printed(f"{ASSERTION}\n" * 900 + watchdog_output("CUDA error: device-side assert triggered"))])
    assert (verdict.excerpt.count(ASSERTION), "assert triggered" in verdict.excerpt, "frame #" in verdict.excerpt) == (1, True, False)


@pytest.mark.parametrize(
    ("failed_s", "step_s", "counts"),
    [(5, None, True), (5, 0.1, True), (5, 3, False), (100, None, False)],
    ids=["fails soon after the line", "a step ends right after the line", "a step ends 3 s after the line", "fails long after the line"],
)
def test_a_line_that_the_rank_survived_does_not_count(failed_s: float, step_s: float | None, counts: bool) -> None:
    words = FatalLineBuffer()
    words.feed(f"RuntimeError: {ECC}{'!' * 100_000}\n".encode(), NOW)
    words.feed(b"more output\n", NOW + failed_s)
    line = words.find_failure_lines(NOW + failed_s, step_s and NOW + step_s)
    assert (ECC in line, len(line) < 1000) == (counts, True)


def fail_on_node_1(before: Group, faults: dict[int, NodeFault]) -> Group:
    """Let the next generation fail with an ECC error. ``faults``: what the monitors find then."""
    generation = before.generation.number + 1
    ranks = [rank(0, generation=generation), ended(1, 1, error=error("RuntimeError", ECC), generation=generation)]
    seen = observe(*(status(each.rank, each, generation=generation) for each in ranks), health=HealthReading(generation, faults))
    return decide_group(change_group(before, state=Training(NOW - 10), generation=generation), seen, NOW + LATE_FAULT_S).group


def test_a_job_leaves_a_node_that_fails_again_although_its_monitor_finds_nothing() -> None:
    once = fail_on_node_1(TRAINS, {})
    assert once.ending is None
    twice = fail_on_node_1(once, {})
    assert twice.ending.outcome is Outcome.LOST
    (incident,) = twice.history.incidents
    assert (incident.action, incident.blamed_node) == (FollowUp.RELAUNCH, "n1")


def test_a_node_whose_monitor_finds_the_fault_late_is_replaced_in_the_same_attempt() -> None:
    twice = fail_on_node_1(fail_on_node_1(TRAINS, {}), {1: NodeFault("XID 48", is_fatal=True)})
    assert twice.ending is None
    (incident,) = twice.history.incidents
    assert (incident.action, incident.blamed_node) == (FollowUp.REPLACE, "n1")
