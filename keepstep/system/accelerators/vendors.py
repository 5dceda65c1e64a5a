"""The table of GPU vendors: everything that depends on a vendor is in its row.

An accelerator without a row, such as Intel's XPU, still gets its device, its backend and its random
state, because PyTorch provides those.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from keepstep.system.accelerators import cudart
from keepstep.system.accelerators import error_texts as texts


@dataclass(frozen=True, kw_only=True)
class GpuVendor:
    """The facts about one GPU vendor."""

    # The attribute of ``torch.version`` that PyTorch sets when it is built for this vendor.
    torch_version_attribute: str

    # -- which GPUs a process sees
    visible: str  # the variable that lists them
    none_visible: str  # its value for no GPU
    also_visible: tuple[str, ...] = ()  # other variables that hide GPUs
    takes_uuids: bool = False  # every version accepts UUIDs in the ``visible`` variable
    # Variables that make programs number the GPUs as the probe does.
    numbering: tuple[tuple[str, str], ...] = ()

    # -- the runtime in a rank
    # A library, and its functions that start it, count GPUs and describe an error.
    driver: tuple[str, str, str, str]
    # A device file that only a started runtime keeps open. It is None if we can count GPUs instead:
    # that call fails before the start, and starts nothing.
    runtime_file: str | None = None
    hardware_queues_variable: str  # the variable that limits the hardware queues of a process
    # Page-lock host memory, given its address and size in bytes. Raises RuntimeError. On ROCm,
    # PyTorch maps these calls to HIP.
    lock_pages: Callable[[int, int], None] = cudart.register_host_memory
    unlock_pages: Callable[[int], None] = cudart.unregister_host_memory
    errors: tuple[texts.ErrorTextSource, ...]
    aborts: tuple[str, ...]  # parts of the lines with which its libraries end a process

    # -- the node
    probe: str  # the module in ``workers.health.probes`` that has ``read_gpus`` and ``read_memory``
    kernel_module: str  # of its driver
    driver_files: tuple[str, ...]  # a node with one of these has the driver
    logs_xids: bool = False  # the rules can read its errors in the kernel log


NVIDIA = GpuVendor(
    torch_version_attribute="cuda",
    visible="CUDA_VISIBLE_DEVICES",
    none_visible="",
    takes_uuids=True,
    numbering=(("CUDA_DEVICE_ORDER", "PCI_BUS_ID"),),  # by default, CUDA puts the fastest first
    driver=("libcuda.so.1", "cuInit", "cuDeviceGetCount", "cuGetErrorString"),
    hardware_queues_variable="CUDA_DEVICE_MAX_CONNECTIONS",
    errors=(
        texts.KEEPSTEP,
        texts.CUDA,
        texts.CUDA_DRIVER,
        texts.NCCL,
        texts.CUDA_OTHERS,
        texts.PROCESS_GROUP,
    ),
    aborts=texts.CUDA_ABORTS,
    probe="nvml",
    kernel_module="nvidia",
    # /dev/dxg is the device under Windows (WSL).
    driver_files=("/dev/nvidiactl", "/proc/driver/nvidia", "/dev/dxg"),
    logs_xids=True,
)
AMD = GpuVendor(
    torch_version_attribute="hip",
    visible="HIP_VISIBLE_DEVICES",
    none_visible="-1",  # its runtime treats an empty value as unset
    also_visible=("ROCR_VISIBLE_DEVICES",),
    driver=("libamdhip64.so", "hipInit", "hipGetDeviceCount", "hipDrvGetErrorString"),
    runtime_file="/dev/kfd",
    hardware_queues_variable="GPU_MAX_HW_QUEUES",
    errors=(
        texts.KEEPSTEP,
        texts.HIP,
        texts.ROCR,
        texts.NCCL,
        texts.HIP_OTHERS,
        texts.PROCESS_GROUP,
    ),
    aborts=texts.HIP_ABORTS,
    probe="amdgpu",
    kernel_module="amdgpu",
    driver_files=("/dev/kfd",),
)
VENDORS = (NVIDIA, AMD)
NO_GPUS = {vendor.visible: vendor.none_visible for vendor in VENDORS}
NUMBERING = {name: value for vendor in VENDORS for name, value in vendor.numbering}
VISIBILITY = tuple(name for vendor in VENDORS for name in (vendor.visible, *vendor.also_visible))


def detect_vendor() -> GpuVendor | None:
    """Return the vendor whose driver this machine has.

    The first row wins: AMD's driver also serves the graphics of its CPUs.
    """
    for vendor in VENDORS:
        if any(map(os.path.exists, vendor.driver_files)):
            return vendor
    return None


def listed_gpus(env: Mapping[str, str]) -> str:
    """Return the list of GPUs in any vendor's variable. Empty if none of them lists a GPU."""
    for name, no_gpu_value in NO_GPUS.items():
        if env.get(name, no_gpu_value) != no_gpu_value:
            return env[name]
    return ""


def identify_gpus(vendor: GpuVendor, env: Mapping[str, str]) -> tuple[str, ...]:
    """Return the GPUs that ``env`` selects, as numbers or UUIDs ("GPU-...").

    The node's health probe must mean the same GPU by each name. So leave out numbers, unless
    ``env`` has the variables that make programs number the GPUs as the probe does.
    """
    names = [name.strip() for name in env.get(vendor.visible, "").split(",")]
    same_order = all(env.get(name) == value for name, value in vendor.numbering)
    return tuple(
        name for name in names if name.startswith("GPU-") or (same_order and name.isdecimal())
    )
