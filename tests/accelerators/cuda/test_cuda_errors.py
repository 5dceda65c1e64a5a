"""The table has the real texts, and real ranks get its class, with and without a pending collective."""

import ctypes
import mmap
from importlib.util import find_spec
from pathlib import Path

import pytest

from keepstep.system.accelerators import error_texts as texts
from keepstep.system.accelerators.error_texts import GpuFault
from tests.accelerators.gpu_jobs import build_driver, ends_of
from workers.policy.diagnosis.gpu_faults import MEANINGS
from workers.policy.diagnosis.verdict import is_secondary_failure, judge_failure

PACKAGES = Path(find_spec("torch").origin).parents[1]
FAILS_WITH_ERROR_CODE = """
import ctypes, os, time
import torch, torch.distributed as dist

def put(name, value):
    ctypes.c_int.in_dll(ctypes.CDLL(None), name).value = value

name, code = os.environ["CASES"].split()[int(os.environ["RANK"])].split("=")
pending = os.environ["PENDING"] == "True"
dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
values = torch.empty(4, device="cuda")
if pending:
    dist.all_reduce(values)
    put("fake_hang", 1)
    dist.all_reduce(values, async_op=True)
put(name, int(code))
try:
    torch.cuda.synchronize() if pending or name == "fake_cuda_error" else dist.all_reduce(values)
finally:
    time.sleep(100 * pending)
"""
FAILS_TO_START_CUDA = """
import ctypes, os
import torch

code = [802, 802, 35, 0][rank := int(os.environ["RANK"])]
ctypes.c_int.in_dll(ctypes.CDLL(None), "fake_start_error").value = code
os.environ |= {"LD_PRELOAD": "", "LD_LIBRARY_PATH": os.environ["DRIVER"], "DRIVER_ERROR": str(802 * (code == 802))}
if rank == 3:
    os.environ["CUDA_VISIBLE_DEVICES"] = "5"
if rank == 0:
    import keepstep
    keepstep.start()
assert torch.cuda.is_available()
"""


def file_of(pattern: str) -> Path:
    return next(PACKAGES.glob(pattern))


@pytest.mark.parametrize(
    ("source", "library", "function"),
    [(texts.CUDA, "libcudart.so*", "cudaGetErrorString"), (texts.NCCL, "libnccl.so*", "ncclGetErrorString")],
    ids=["CUDA", "NCCL"],
)
def test_the_texts_are_those_of_the_library(source: texts.ErrorTextSource, library: str, function: str) -> None:
    describe = getattr(ctypes.CDLL(file_of(f"nvidia/*/lib/{library}")), function)
    describe.restype = ctypes.c_char_p
    assert [row for row in source.texts if not describe(row.code).decode().startswith(row.text)] == []


def test_the_other_texts_are_those_of_the_header_and_of_pytorch() -> None:
    header = file_of("nvidia/*/include/cuda.h").read_text(errors="replace")
    assert [row for row in texts.CUDA_DRIVER.texts if f"{row.text} " not in header] == []
    of_torch = [row.text for row in texts.PROCESS_GROUP.texts if row.fault is not GpuFault.USER] + list(texts.CUDA_ABORTS[:2])
    with file_of("torch/lib/libtorch_cuda.so").open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as library:
        assert [text for text in of_torch if library.find(text.encode()) < 0] == []


def test_nccl_has_the_text_for_a_broken_fabric() -> None:
    with file_of("nvidia/*/lib/libnccl.so*").open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as library:
        assert library.find(texts.BROKEN_FABRIC.encode()) >= 0


@pytest.fixture
def gpu_node_env(stand_in: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (stand_in | {"CUDA_VISIBLE_DEVICES": "4,5"}).items():
        monkeypatch.setenv(name, value)


@pytest.mark.usefixtures("gpu_node_env")
@pytest.mark.parametrize("pending", [False, True])
def test_each_code_gets_its_class(tmp_path: Path, pending: bool) -> None:
    cases = [(name, row) for name, source in (("cuda", texts.CUDA), ("nccl", texts.NCCL)) for row in source.texts]
    env = {"CASES": " ".join(f"fake_{name}_error={row.code}" for name, row in cases), "PENDING": str(pending)}
    env |= {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1", "TORCH_NCCL_DUMP_ON_TIMEOUT": "0", "TORCH_FR_BUFFER_SIZE": "0"}
    ends = ends_of(FAILS_WITH_ERROR_CODE, tmp_path, len(cases), framework="pytorch", strategy="ddp", env=env)
    for (_, row), end in zip(cases, ends, strict=True):
        verdict = judge_failure([end])
        assert (verdict.kind, verdict.cause, verdict.signal) == (*MEANINGS[row.fault][:2], 6 if pending else None), verdict
        assert (row.text in verdict.evidence, row.text in verdict.excerpt) == (True, True), verdict
        assert is_secondary_failure(end) == (row.fault in (GpuFault.LOST_PEER, GpuFault.TIMEOUT))


@pytest.mark.usefixtures("gpu_node_env")
def test_a_failed_cuda_start_is_blamed_on_the_hardware_or_on_an_old_driver(tmp_path: Path) -> None:
    env = {"DRIVER": build_driver(tmp_path)["LD_LIBRARY_PATH"]}
    *failed, with_own_gpu = ends_of(FAILS_TO_START_CUDA, tmp_path, 4, framework="pytorch", strategy="ddp", env=env)
    with_keepstep, without, too_new = (judge_failure([end]) for end in failed)
    assert (with_keepstep.cause, without.cause, too_new.kind, with_own_gpu.exit_code) == ("hardware", "hardware", "user_error", 0)
    assert "802: system not yet initialized" in without.evidence
    assert "driver on your system is too old" in too_new.excerpt
