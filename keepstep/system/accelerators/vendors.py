"""The table of GPU vendors, with their variables, configuration files and errors.

Everything that depends on a vendor is in its row. An accelerator without a row, such as Intel's
XPU, still gets its device, its backend and its random state, because PyTorch provides those.

A job's variables (``job_env``) must not select GPUs that the job was not given. Ray lists those in
the environment of the job's agent (``agent_env``). A script can still change its own environment.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from keepstep.system.accelerators import error_texts as texts
from keepstep.system.accelerators.error_texts import GpuFault

# cudaHostRegisterPortable and hipHostRegisterPortable: locked for all GPUs of the process.
PORTABLE = 1


def register_host_memory(address: int, size: int) -> None:
    """Page-lock ``size`` bytes of host memory, so that GPUs can copy to it directly."""
    cuda = sys.modules["torch"].cuda
    code = int(cuda.cudart().cudaHostRegister(address, size, PORTABLE))
    if code:
        raise RuntimeError(f"cudaHostRegister failed with error {code}")


def unregister_host_memory(address: int) -> None:
    sys.modules["torch"].cuda.cudart().cudaHostUnregister(address)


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
    lock_pages: Callable[[int, int], None] = register_host_memory
    unlock_pages: Callable[[int], None] = unregister_host_memory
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


GPU_VARIABLES = frozenset({*VISIBILITY, *NUMBERING})
# With these, the numbers of the job's GPUs would mean other GPUs.
_RENUMBERING = GPU_VARIABLES - NO_GPUS.keys()
# These select GPUs for Intel's runtimes and OpenCL, which have no row in ``VENDORS``.
_OTHER_SELECTORS = ("ONEAPI_DEVICE_SELECTOR", "ZE_AFFINITY_MASK", "GPU_DEVICE_ORDINAL")
_NO_GPU_VALUES = ("", "-1")


def assigned_gpus(gpu_count: int, agent_env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that list the GPUs that Ray gave to a job's agent."""
    if not gpu_count:
        return dict(NO_GPUS)  # Ray hides no GPU from an actor that has none
    # Sort each list: Ray's order is random, so a local rank would get another GPU in each attempt.
    # Sorting by length first puts "10" after "9".
    return {
        name: ",".join(sorted(agent_env[name].split(","), key=lambda gpu: (len(gpu), gpu)))
        for name in NO_GPUS
        if name in agent_env
    }


def confine_variables(
    job_env: Mapping[str, str], gpu_count: int, agent_env: Mapping[str, str]
) -> dict[str, str]:
    """Return a job's variables, changed so that they choose only among its own GPUs."""
    # Drop the variables that could reach other GPUs, and that we cannot translate.
    ignored = _RENUMBERING | (agent_env.keys() & _OTHER_SELECTORS)
    confined = {name: value for name, value in job_env.items() if name not in ignored}
    assigned = assigned_gpus(gpu_count, agent_env)
    # If Ray has listed no GPUs, the job sees all of them anyway, so its lists stay as they are.
    if assigned:
        own_gpus = _split_gpu_list(listed_gpus(assigned))
        for name in confined.keys() & NO_GPUS.keys():
            chosen_gpus = _choose_gpus(_split_gpu_list(confined[name]), own_gpus)
            confined[name] = ",".join(chosen_gpus) or NO_GPUS[name]
    return confined


def confinement_caveat(job_env: Mapping[str, str], gpu_count: int) -> str:
    """Return a warning for the submitter if KeepStep will override one of the job's GPU variables.

    Return an empty text if all of them will work as written.
    """
    positions = set(map(str, range(gpu_count)))
    for name, value in job_env.items():
        # ``NUMBERING`` has the values that we want anyway, such as CUDA_DEVICE_ORDER=PCI_BUS_ID.
        if name in _RENUMBERING and value != NUMBERING.get(name):
            return (
                f"KeepStep ignores {name}, because it could select the GPUs of other jobs. "
                f"Use {' or '.join(NO_GPUS)}"
            )
        if name in NO_GPUS and not positions.issuperset(_split_gpu_list(value)):
            return (
                f"{name} only chooses among the job's own GPUs, counted from 0. "
                f"For more than {gpu_count}, raise resources.gpus_per_node"
            )
    return ""


def _split_gpu_list(listed: str) -> list[str]:
    return [name for name in map(str.strip, listed.split(",")) if name not in _NO_GPU_VALUES]


def _choose_gpus(wanted: list[str], own_gpus: list[str]) -> list[str]:
    """Return those of the job's own GPUs that a variable asks for.

    ``wanted`` has either names from ``own_gpus``, or positions in that list. If none of them fits,
    return all own GPUs, because the job would otherwise train on the CPU.
    """
    if set(wanted) <= set(own_gpus):
        return wanted
    by_position = {str(position): gpu for position, gpu in enumerate(own_gpus)}
    return [by_position[position] for position in wanted if position in by_position] or own_gpus


def accelerator_type() -> str | None:
    """Return a type such as "cuda", without starting a device.

    None if PyTorch is not loaded, is built for CPUs, or is too old to say.
    """
    try:
        return str(sys.modules["torch"].accelerator.current_accelerator().type)
    except (KeyError, AttributeError, RuntimeError):  # version 2.6 raises without a GPU
        return None


def configures_interface(
    env: Mapping[str, str], folder: Path = Path(), in_container: bool = False
) -> bool:
    """Return whether a file names the network interface for a process with ``env`` that runs in
    ``folder``.

    ``in_container``: the process does not see the node's own files.
    """
    # NCCL reads /etc/nccl.conf and one file of the user: NCCL_CONF_FILE if that is set, and
    # otherwise ~/.nccl.conf.
    custom_file = env.get("NCCL_CONF_FILE")
    files = [folder / custom_file] if custom_file else []
    if not in_container:
        files.append(Path("/etc/nccl.conf"))
        if not custom_file:
            import pwd  # Windows lacks it

            with contextlib.suppress(KeyError):  # the user may have no entry in /etc/passwd
                home = pwd.getpwuid(os.getuid()).pw_dir  # NCCL ignores HOME
                files.append(Path(home, ".nccl.conf"))
    for file in filter(os.path.isfile, files):
        with contextlib.suppress(OSError), file.open(errors="replace") as lines:
            if any(line.startswith("NCCL_SOCKET_IFNAME=") for line in lines):
                return True
    return False


_SOURCES = dict.fromkeys(source for vendor in VENDORS for source in vendor.errors)
_ERRORS_BY_PRIORITY = sorted(
    (
        (row, re.compile(source.before + re.escape(row.text)))
        for source in _SOURCES
        for row in source.texts
    ),
    key=lambda each: each[0].fault,
)


class GpuFaultMatch(NamedTuple):
    fault: GpuFault
    text: str  # the known error text that matched
    line: str  # the whole line that contains it


def find_fault(text: str) -> GpuFaultMatch | None:
    """Return the error in ``text`` that explains the others, or None if it has no known one.

    One error often causes others, so we try the known texts in the order of ``GpuFault``, which has
    causes before their effects. A text counts only with the context that its pattern demands, such
    as "CUDA error: " before it.
    """
    for error, pattern in _ERRORS_BY_PRIORITY:
        if error.text not in text:
            continue
        for line in text.splitlines():
            if error.text in line and pattern.search(line):
                return GpuFaultMatch(error.fault, error.text, line.strip())
    return None
