"""The table of GPU vendors: whatever depends on a vendor stands in its row.

An accelerator without a row, such as Intel's XPU, still gets its device, its backend and its random state, because PyTorch provides those.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from keepstep.accelerators import cudart


@dataclass(frozen=True)
class Vendor:
    """A row."""

    build: str  # the attribute of ``torch.version`` that PyTorch sets when it is built for this vendor
    visible: str  # the variable that lists a process's GPUs
    none_visible: str  # its value for no GPU
    queues: str  # the variable that limits the hardware queues of a process
    # Page-lock host memory, given its address and size in bytes. Raises RuntimeError. On ROCm, PyTorch maps these calls to HIP.
    lock_pages: Callable[[int, int], None] = cudart.lock_pages
    unlock_pages: Callable[[int], None] = cudart.unlock_pages
    # Signs that a process has started the runtime. Looking at them must not start it.
    driver_query: tuple[str, str] | None = None  # a library and its ``int function(int*)``, which returns 0 only after the start
    runtime_file: str | None = None  # only a started runtime keeps it open. NVIDIA has none: NVML opens its device files too


NVIDIA = Vendor(
    build="cuda",
    visible="CUDA_VISIBLE_DEVICES",
    none_visible="",
    queues="CUDA_DEVICE_MAX_CONNECTIONS",
    driver_query=("libcuda.so.1", "cuDeviceGetCount"),
)
AMD = Vendor(
    build="hip",
    visible="HIP_VISIBLE_DEVICES",
    none_visible="-1",  # its runtime treats an empty value as unset
    queues="GPU_MAX_HW_QUEUES",
    runtime_file="/dev/kfd",
)
VENDORS = (NVIDIA, AMD)
NO_GPUS = {vendor.visible: vendor.none_visible for vendor in VENDORS}
