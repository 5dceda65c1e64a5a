"""The error texts of GPU libraries, each with its meaning and its source.

The vendor's row says which of them apply.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class GpuFault(IntEnum):
    """What an error means. One error causes others, so among several the lowest value counts."""

    HARDWARE = 1
    USER = 2
    ILLEGAL_ACCESS = 3  # usually the user's, but a broken GPU causes it too
    MEMORY = 4
    STALLED_GPU = 5  # hardware, unless the user's kernel has crashed before
    LOST_PEER = 6
    TIMEOUT = 7  # while it waited for other ranks
    SYSTEM = 8  # the network, or a system call
    UNKNOWN = 9
    UNLISTED = 10  # unknown too: the table lacks the error that this text introduces


class ErrorText(NamedTuple):
    text: str
    fault: GpuFault
    code: int | None = None  # the library's error code that has this text


class ErrorTextSource(NamedTuple):
    """The GPU error texts that come from one source.

    They count only right after the pattern ``before``, because some are as common as "unknown
    error".
    """

    name: str
    before: str
    texts: tuple[ErrorText, ...]


def _texts(fault: GpuFault, *texts: str) -> tuple[ErrorText, ...]:
    return tuple(ErrorText(text, fault) for text in texts)


_CUDA_AND_HIP = (  # they agree in code and text
    ErrorText("uncorrectable ECC error encountered", GpuFault.HARDWARE, 214),
    ErrorText("unspecified launch failure", GpuFault.STALLED_GPU, 719),
    ErrorText("unknown error", GpuFault.STALLED_GPU, 999),
    ErrorText("device-side assert triggered", GpuFault.USER, 710),
    ErrorText("an illegal memory access was encountered", GpuFault.ILLEGAL_ACCESS, 700),
    ErrorText("invalid configuration argument", GpuFault.USER, 9),
    ErrorText("invalid device function", GpuFault.USER, 98),
    ErrorText("invalid device ordinal", GpuFault.USER, 101),
    ErrorText("no kernel image is available for execution on the device", GpuFault.USER, 209),
    ErrorText("too many resources requested for launch", GpuFault.USER, 701),
    ErrorText("operation not permitted when stream is capturing", GpuFault.USER, 900),
    ErrorText("operation failed due to a previous error during capture", GpuFault.USER, 901),
    ErrorText("out of memory", GpuFault.MEMORY, 2),
    ErrorText("initialization error", GpuFault.UNKNOWN, 3),
    ErrorText("the launch timed out and was terminated", GpuFault.UNKNOWN, 702),
)
CUDA = ErrorTextSource(
    "cudaGetErrorString",
    r"(?:CUDA|Cuda|\bcuda[A-Z ]).*[:'] ?",
    (
        *_CUDA_AND_HIP,
        ErrorText(
            "uncorrectable NVLink error detected during the execution", GpuFault.HARDWARE, 220
        ),
        ErrorText(
            "Invalid access of peer GPU memory over nvlink or a hardware error",
            GpuFault.HARDWARE,
            226,
        ),
        ErrorText("system not yet initialized", GpuFault.HARDWARE, 802),
        ErrorText(
            "system has unsupported display driver / cuda driver combination",
            GpuFault.HARDWARE,
            803,
        ),
        ErrorText("CUDA driver is a stub library", GpuFault.USER, 34),
        ErrorText(
            "CUDA driver version is insufficient for CUDA runtime version", GpuFault.USER, 35
        ),
        # A rank that was given GPUs also asks the driver.
        ErrorText("no CUDA-capable device is detected", GpuFault.USER, 100),
        ErrorText(
            "the provided PTX was compiled with an unsupported toolchain.", GpuFault.USER, 222
        ),
        ErrorText("an illegal instruction was encountered", GpuFault.USER, 715),
        ErrorText("misaligned address", GpuFault.USER, 716),
        ErrorText("forward compatibility was attempted on non supported HW", GpuFault.USER, 804),
        ErrorText("CUDA-capable device(s) is/are busy or unavailable", GpuFault.UNKNOWN, 46),
    ),
)
CUDA_DRIVER = ErrorTextSource(
    "cuda.h",
    "",
    (  # TensorFlow and JAX print these names
        *_texts(
            GpuFault.HARDWARE,
            "CUDA_ERROR_ECC_UNCORRECTABLE",
            "CUDA_ERROR_NVLINK_UNCORRECTABLE",
            "CUDA_ERROR_CONTAINED",
        ),
        *_texts(
            GpuFault.HARDWARE, "CUDA_ERROR_SYSTEM_NOT_READY", "CUDA_ERROR_SYSTEM_DRIVER_MISMATCH"
        ),
        *_texts(GpuFault.STALLED_GPU, "CUDA_ERROR_LAUNCH_FAILED", "CUDA_ERROR_UNKNOWN"),
        *_texts(GpuFault.USER, "CUDA_ERROR_ASSERT"),
        *_texts(GpuFault.ILLEGAL_ACCESS, "CUDA_ERROR_ILLEGAL_ADDRESS"),
        *_texts(GpuFault.MEMORY, "CUDA_ERROR_OUT_OF_MEMORY"),
    ),
)
# NCCL blames the NVSwitches for this, whichever CUDA error follows it, even "out of memory".
BROKEN_FABRIC = "Failed to bind NVLink SHARP"
CUDA_OTHERS = ErrorTextSource(
    "NVML, NCCL, cuBLAS, cuDNN, a kernel's assert and PyTorch",
    "",
    (
        *_texts(GpuFault.HARDWARE, "GPU is lost", BROKEN_FABRIC),
        *_texts(GpuFault.STALLED_GPU, "CUDA unknown error"),
        *_texts(GpuFault.USER, "] Assertion `"),
        *_texts(GpuFault.MEMORY, "CUDA out of memory", "CUBLAS_STATUS_ALLOC_FAILED"),
        *_texts(
            GpuFault.UNKNOWN, "CUDNN_STATUS_EXECUTION_FAILED", "CUDA error: ", "CUDA driver error: "
        ),
    ),
)
HIP = ErrorTextSource(
    "hipGetErrorString in ROCm/clr, hipamd/src/hip_error.cpp",
    r"(?:HIP|\bhip[A-Z]).*[:'] ?",
    (
        *_CUDA_AND_HIP,
        ErrorText("driver version is insufficient for runtime version", GpuFault.USER, 35),
        ErrorText("no ROCm-capable device is detected", GpuFault.USER, 100),
    ),
)
ROCR = ErrorTextSource(
    "ROCr's fault handlers, core/runtime/runtime.cpp",
    r"by GPU node-.*",
    (
        *_texts(
            GpuFault.HARDWARE, "reason :ECC", "Reason: DRAM ECC failure", "Reason: SRAM ECC failure"
        ),
        *_texts(GpuFault.STALLED_GPU, "reason :GPU Hang"),
        *_texts(
            GpuFault.ILLEGAL_ACCESS,
            "Reason: Page not present or supervisor privilege",
            "Reason: Write access to a read-only page",
        ),
        *_texts(GpuFault.UNKNOWN, "Reason: "),
    ),
)
HIP_OTHERS = ErrorTextSource(
    "ROCr's hsa_status_string, a kernel's assert and PyTorch",
    "",
    (
        # Its text speaks of hardware, but a failed assert causes it.
        *_texts(GpuFault.USER, "HSA_STATUS_ERROR_EXCEPTION"),
        *_texts(GpuFault.USER, "Device-side assertion `"),
        *_texts(
            GpuFault.ILLEGAL_ACCESS,
            "HSA_STATUS_ERROR_MEMORY_APERTURE_VIOLATION",
            "HSA_STATUS_ERROR_MEMORY_FAULT",
        ),
        *_texts(GpuFault.MEMORY, "HSA_STATUS_ERROR_OUT_OF_RESOURCES", "HIP out of memory"),
        *_texts(GpuFault.UNKNOWN, "HSA_STATUS_ERROR", "HIP error: "),
    ),
)
NCCL = ErrorTextSource(
    "ncclGetErrorString, of which RCCL has a copy",
    r"[NR]CCL(?: error| operation|(?=:)).*[:,] ",
    (
        ErrorText("unhandled cuda error", GpuFault.UNKNOWN, 1),  # its "Last error" may say more
        ErrorText("unhandled system error", GpuFault.SYSTEM, 2),
        ErrorText("internal error", GpuFault.UNKNOWN, 3),
        ErrorText("invalid argument", GpuFault.USER, 4),
        # Also if the node's network plugin does not start.
        ErrorText("invalid usage", GpuFault.UNKNOWN, 5),
        ErrorText("remote process exited or there was a network error", GpuFault.LOST_PEER, 6),
        ErrorText("timeout", GpuFault.TIMEOUT, 8),
    ),
)
PROCESS_GROUP = ErrorTextSource(
    "NCCL's warnings and PyTorch's ProcessGroupNCCL",
    "",
    (
        # Older and newer NCCL.
        *_texts(GpuFault.USER, "Duplicate GPU detected", "Multiple Ranks are using the same GPU"),
        *_texts(GpuFault.LOST_PEER, "ncclRemoteError"),
        *_texts(
            GpuFault.TIMEOUT,
            "Watchdog caught collective operation timeout",
            "collective timeout or exception",
        ),
        *_texts(GpuFault.UNKNOWN, "ProcessGroupNCCL watchdog hang"),
        *_texts(GpuFault.UNLISTED, "watchdog thread terminated with exception", "DistBackendError"),
    ),
)
NODE_LACKS_GPUS = "The node's GPU driver fails"
KEEPSTEP = ErrorTextSource(
    "keepstep/frameworks/gpu_presence.py", "", _texts(GpuFault.HARDWARE, NODE_LACKS_GPUS)
)

# The rest are parts of the lines with which a library ends a process.
# Gloo aborts after it loses one peer, on the unfinished write to another.
ABORTED_BY_GLOO = "throwing an instance of 'gloo::IoException'"
_ABORTS = (
    "watchdog thread terminated with exception: ",
    "Terminating the process after attempting to dump debug info",
    "  what():  ",
)
CUDA_ABORTS = (*_ABORTS, "] Assertion `", "Error polling for event status: ")
HIP_ABORTS = (
    *_ABORTS,
    "Device-side assertion `",
    "Memory access fault by GPU node-",
    "HW Exception by GPU node-",
    "borting with error : ",
)
