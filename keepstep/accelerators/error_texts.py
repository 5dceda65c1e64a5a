"""The error texts of GPU libraries, each with its meaning and its source. The vendor's row says which of them apply."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class Fault(IntEnum):
    """What an error means. One error causes others, so among several the lowest value counts."""

    HARDWARE = 1
    USER = 2
    MEMORY = 3
    STALLED_GPU = 4  # hardware, unless the user's kernel has crashed before
    LOST_PEER = 5
    TIMEOUT = 6  # while it waited for other ranks
    SYSTEM = 7  # the network, or a system call
    UNKNOWN = 8
    UNLISTED = 9  # unknown too: the table lacks the error that this text introduces


class ErrorText(NamedTuple):
    text: str
    fault: Fault
    code: int | None = None  # for which the source returns the text


class Source(NamedTuple):
    """Texts of one origin. They count only right after the pattern ``before``, because some are as common as "unknown error"."""

    name: str
    before: str
    texts: tuple[ErrorText, ...]


def _texts(fault: Fault, *texts: str) -> tuple[ErrorText, ...]:
    return tuple(ErrorText(text, fault) for text in texts)


_CUDA_AND_HIP = (  # they agree in code and text
    ErrorText("uncorrectable ECC error encountered", Fault.HARDWARE, 214),
    ErrorText("unspecified launch failure", Fault.STALLED_GPU, 719),
    ErrorText("unknown error", Fault.STALLED_GPU, 999),
    ErrorText("device-side assert triggered", Fault.USER, 710),
    ErrorText("an illegal memory access was encountered", Fault.USER, 700),
    ErrorText("invalid configuration argument", Fault.USER, 9),
    ErrorText("invalid device function", Fault.USER, 98),
    ErrorText("invalid device ordinal", Fault.USER, 101),
    ErrorText("no kernel image is available for execution on the device", Fault.USER, 209),
    ErrorText("too many resources requested for launch", Fault.USER, 701),
    ErrorText("operation not permitted when stream is capturing", Fault.USER, 900),
    ErrorText("operation failed due to a previous error during capture", Fault.USER, 901),
    ErrorText("out of memory", Fault.MEMORY, 2),
    ErrorText("initialization error", Fault.UNKNOWN, 3),
    ErrorText("the launch timed out and was terminated", Fault.UNKNOWN, 702),
)
CUDA = Source("cudaGetErrorString", r"(?:CUDA|Cuda|\bcuda[A-Z ]).*[:'] ?", (
    *_CUDA_AND_HIP,
    ErrorText("uncorrectable NVLink error detected during the execution", Fault.HARDWARE, 220),
    ErrorText("Invalid access of peer GPU memory over nvlink or a hardware error", Fault.HARDWARE, 226),
    ErrorText("system not yet initialized", Fault.HARDWARE, 802),
    ErrorText("system has unsupported display driver / cuda driver combination", Fault.HARDWARE, 803),
    ErrorText("CUDA driver is a stub library", Fault.USER, 34),
    ErrorText("CUDA driver version is insufficient for CUDA runtime version", Fault.USER, 35),
    ErrorText("no CUDA-capable device is detected", Fault.USER, 100),  # a rank that was given GPUs also asks the driver
    ErrorText("the provided PTX was compiled with an unsupported toolchain.", Fault.USER, 222),
    ErrorText("an illegal instruction was encountered", Fault.USER, 715),
    ErrorText("misaligned address", Fault.USER, 716),
    ErrorText("forward compatibility was attempted on non supported HW", Fault.USER, 804),
    ErrorText("CUDA-capable device(s) is/are busy or unavailable", Fault.UNKNOWN, 46),
))  # fmt: skip
CUDA_DRIVER = Source("cuda.h", "", (  # TensorFlow and JAX print these names
    *_texts(Fault.HARDWARE, "CUDA_ERROR_ECC_UNCORRECTABLE", "CUDA_ERROR_NVLINK_UNCORRECTABLE", "CUDA_ERROR_CONTAINED"),
    *_texts(Fault.HARDWARE, "CUDA_ERROR_SYSTEM_NOT_READY", "CUDA_ERROR_SYSTEM_DRIVER_MISMATCH"),
    *_texts(Fault.STALLED_GPU, "CUDA_ERROR_LAUNCH_FAILED", "CUDA_ERROR_UNKNOWN"),
    *_texts(Fault.USER, "CUDA_ERROR_ASSERT", "CUDA_ERROR_ILLEGAL_ADDRESS"),
    *_texts(Fault.MEMORY, "CUDA_ERROR_OUT_OF_MEMORY"),
))  # fmt: skip
CUDA_OTHERS = Source("NVML, cuBLAS, cuDNN, a kernel's assert and PyTorch", "", (
    *_texts(Fault.HARDWARE, "GPU is lost"),
    *_texts(Fault.STALLED_GPU, "CUDA unknown error"),
    *_texts(Fault.USER, "] Assertion `"),
    *_texts(Fault.MEMORY, "CUDA out of memory", "CUBLAS_STATUS_ALLOC_FAILED"),
    *_texts(Fault.UNKNOWN, "CUDNN_STATUS_EXECUTION_FAILED", "CUDA error: ", "CUDA driver error: "),
))  # fmt: skip
HIP = Source("hipGetErrorString in ROCm/clr, hipamd/src/hip_error.cpp", r"(?:HIP|\bhip[A-Z]).*[:'] ?", (
    *_CUDA_AND_HIP,
    ErrorText("driver version is insufficient for runtime version", Fault.USER, 35),
    ErrorText("no ROCm-capable device is detected", Fault.USER, 100),
))  # fmt: skip
ROCR = Source("ROCr's fault handlers, core/runtime/runtime.cpp", r"by GPU node-.*", (
    *_texts(Fault.HARDWARE, "reason :ECC", "Reason: DRAM ECC failure", "Reason: SRAM ECC failure"),
    *_texts(Fault.STALLED_GPU, "reason :GPU Hang"),
    *_texts(Fault.USER, "Reason: Page not present or supervisor privilege", "Reason: Write access to a read-only page"),
    *_texts(Fault.UNKNOWN, "Reason: "),
))  # fmt: skip
HIP_OTHERS = Source("ROCr's hsa_status_string, a kernel's assert and PyTorch", "", (
    *_texts(Fault.USER, "HSA_STATUS_ERROR_EXCEPTION"),  # its text speaks of hardware, but a failed assert causes it
    *_texts(Fault.USER, "HSA_STATUS_ERROR_MEMORY_APERTURE_VIOLATION", "HSA_STATUS_ERROR_MEMORY_FAULT", "Device-side assertion `"),
    *_texts(Fault.MEMORY, "HSA_STATUS_ERROR_OUT_OF_RESOURCES", "HIP out of memory"),
    *_texts(Fault.UNKNOWN, "HSA_STATUS_ERROR", "HIP error: "),
))  # fmt: skip
NCCL = Source("ncclGetErrorString, of which RCCL has a copy", r"[NR]CCL(?: error| operation|(?=:)).*[:,] ", (
    ErrorText("unhandled cuda error", Fault.UNKNOWN, 1),  # its "Last error" may say more
    ErrorText("unhandled system error", Fault.SYSTEM, 2),
    ErrorText("internal error", Fault.UNKNOWN, 3),
    ErrorText("invalid argument", Fault.USER, 4),
    ErrorText("invalid usage", Fault.UNKNOWN, 5),  # also if the node's network plugin does not start
    ErrorText("remote process exited or there was a network error", Fault.LOST_PEER, 6),
    ErrorText("timeout", Fault.TIMEOUT, 8),
))  # fmt: skip
PROCESS_GROUP = Source("NCCL's warnings and PyTorch's ProcessGroupNCCL", "", (
    *_texts(Fault.USER, "Duplicate GPU detected", "Multiple Ranks are using the same GPU"),  # older and newer NCCL
    *_texts(Fault.LOST_PEER, "ncclRemoteError"),
    *_texts(Fault.TIMEOUT, "Watchdog caught collective operation timeout", "collective timeout or exception"),
    *_texts(Fault.UNKNOWN, "ProcessGroupNCCL watchdog hang"),
    *_texts(Fault.UNLISTED, "watchdog thread terminated with exception", "DistBackendError"),
))  # fmt: skip
NODE_LACKS_GPUS = "The node's GPU driver fails"
KEEPSTEP = Source("keepstep/frameworks/gpu_presence.py", "", _texts(Fault.HARDWARE, NODE_LACKS_GPUS))

# Parts of the lines with which a library ends a process.
ABORTED_BY_GLOO = "throwing an instance of 'gloo::IoException'"  # after it loses one peer, on the unfinished write to another
_ABORTS = ("watchdog thread terminated with exception: ", "Terminating the process after attempting to dump debug info", "  what():  ")
CUDA_ABORTS = (*_ABORTS, "] Assertion `", "Error polling for event status: ")
HIP_ABORTS = (*_ABORTS, "Device-side assertion `", "Memory access fault by GPU node-", "HW Exception by GPU node-", "borting with error : ")
