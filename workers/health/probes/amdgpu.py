"""The probe for AMD's GPUs.

It reads the files of the kernel's amdgpu driver, in a child process, because they can hang. See
"drm/amdgpu AMDgpu driver" in the kernel's documentation.

We don't use ``amdsmi``: it must match the node's ROCm, which may exist only in a job's image.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

KFD = "sys/class/kfd/kfd"
# No model has all files, and they refuse to answer during a reset.
UNREADABLE = (OSError, ValueError, LookupError)


@dataclass(frozen=True)
class AmdGpu:
    """One AMD GPU in sysfs. ``id`` and ``properties``: from the topology in KFD."""

    root: Path
    id: int
    properties: dict[str, int]

    @property
    def device(self) -> Path:
        return self.root / f"sys/class/drm/renderD{self.properties['drm_render_minor']}/device"

    @property
    def uuid(self) -> str:
        return f"GPU-{self.properties.get('unique_id', 0):016x}"

    def read_text(self, name: str) -> str:
        return (self.device / name).read_text().strip()

    def read_number(self, name: str) -> int:
        return int(self.read_text(name))


def _list_gpus(root: Path) -> list[AmdGpu]:
    """Return the GPUs that this process may use, in the order in which HIP numbers them.

    Raises OSError.
    """
    gpus = []
    for node in sorted((root / KFD / "topology/nodes").iterdir(), key=lambda node: int(node.name)):
        with suppress(PermissionError):  # the GPU of another container
            gpu = AmdGpu(root, int((node / "gpu_id").read_text()), _read_table(node / "properties"))
            # The topology lists CPUs too, with the id 0. This process can use a GPU only if it sees
            # the GPU's device file.
            if gpu.id and (root / f"dev/dri/renderD{gpu.properties['drm_render_minor']}").exists():
                gpus.append(gpu)
    # This variable selects and orders the GPUs in the layer below HIP.
    visible = os.environ.get("ROCR_VISIBLE_DEVICES")
    if visible is None:
        return gpus
    return [
        gpu
        for name in visible.split(",")
        for index, gpu in enumerate(gpus)
        if name.strip() in (str(index), gpu.uuid)
    ]


def _read_table(file: Path) -> dict[str, int]:
    """Read a file that has a name and a number on each line."""
    return {
        name.rstrip(":"): int(value)
        for name, value in map(str.split, file.read_text().splitlines())
    }


def _format_pci_address(gpu: AmdGpu) -> str:
    # The location has 3 bits for the function, then 5 for the slot, and then the bus.
    bus, slot = divmod(gpu.properties["location_id"] >> 3, 32)
    return f"{gpu.properties.get('domain', 0):04x}:{bus:02x}:{slot:02x}"


def _read_process_memory(gpu: AmdGpu) -> dict[int, int]:
    """Return the bytes of this GPU's memory that each process uses, by pid.

    Every process has a file for every GPU, also for those that it does not use.
    """
    bytes_by_pid = {}
    for file in (gpu.root / KFD / "proc").glob(f"*/vram_{gpu.id}"):
        with suppress(*UNREADABLE):
            bytes_by_pid[int(file.parent.name)] = int(file.read_text())
    return {pid: size for pid, size in bytes_by_pid.items() if size}


def _list_sensor_files(gpu: AmdGpu, *patterns: str) -> list[Path]:
    return [file for pattern in patterns for file in sorted(gpu.device.glob(f"hwmon/*/{pattern}"))]


def _temperature_margin(gpu: AmdGpu) -> int:
    """Return the smallest distance of a sensor from its limit, in degrees Celsius.

    Edge, junction and memory each have their own. The files count thousandths of a degree.
    """
    limit_by_sensor = {
        file.with_name(file.name.replace("crit", "input")): int(file.read_text())
        for file in _list_sensor_files(gpu, "temp?_crit")
    }
    margins = [
        limit - int(sensor.read_text()) for sensor, limit in limit_by_sensor.items() if limit > 0
    ]
    return min(margins) // 1000


def _count_uncorrected_errors(gpu: AmdGpu) -> int:
    """Add up the uncorrected ECC errors of all blocks of the chip.

    Newer models name their counters aca_<block>.
    """
    files = [*gpu.device.glob("ras/*_err_count")] or [*gpu.device.glob("ras/aca_*")]
    if not files:
        raise FileNotFoundError("the GPU has no ECC")
    return sum(_read_table(file)["ue"] for file in files)


def _read_bad_page_states(gpu: AmdGpu) -> list[str]:
    """Return the state of each bad page of memory: R for retired, P for pending, F for failed."""
    return [line[-1] for line in gpu.read_text("ras/gpu_vram_bad_pages").splitlines()]


def _is_partitioned(gpu: AmdGpu) -> bool:
    """Return whether this is a partition of a GPU, and not a whole one.

    Only the first partition has the files of the PCI device, and they describe all together.
    """
    with suppress(OSError):
        return gpu.read_text("current_compute_partition") not in ("SPX", "UNKNOWN")
    return not (gpu.device / "config").exists()


QUERIES: dict[str, Callable[[AmdGpu], Any]] = {
    "pci": _format_pci_address,
    "uuid": lambda gpu: gpu.uuid,
    "name": lambda gpu: gpu.read_text("product_name"),
    "busy_percent": lambda gpu: gpu.read_number("gpu_busy_percent"),
    "memory_percent": lambda gpu: round(
        100
        * gpu.read_number("mem_info_vram_used")
        / max(1, gpu.read_number("mem_info_vram_total")),
        1,
    ),
    "processes": lambda gpu: len(_read_process_memory(gpu)),
    "temperature_c": lambda gpu: (
        max(int(file.read_text()) for file in _list_sensor_files(gpu, "temp?_input")) // 1000
    ),
    "temperature_margin_c": _temperature_margin,
    "power_w": lambda gpu: round(
        int(_list_sensor_files(gpu, "power1_input", "power1_average")[0].read_text()) / 1e6
    ),
    "ecc_uncorrected": _count_uncorrected_errors,
    "retired_pages": lambda gpu: _read_bad_page_states(gpu).count("R"),
    "retirement_pending": lambda gpu: "P" in _read_bad_page_states(gpu),
    "pcie_lanes": lambda gpu: gpu.read_number("current_link_width"),
    "pcie_replays": lambda gpu: gpu.read_number("pcie_replay_count"),
    "mig": _is_partitioned,
}


def _is_silent(gpu: AmdGpu) -> bool:
    """Return whether the GPU does not answer on the PCI bus.

    Its configuration then reads as all ones. A healthy virtual function has them too, but only in
    its first four bytes.
    """
    with suppress(OSError), open(gpu.device / "config", "rb", buffering=0) as config:
        return config.read(12) == b"\xff" * 12
    return False


def _read_gpu(gpu: AmdGpu) -> dict[str, Any]:
    """Return the result of each of the ``QUERIES``, except for those that cannot be read."""
    values = {}
    for name, query in QUERIES.items():
        with suppress(*UNREADABLE):
            values[name] = query(gpu)
    return values


class AmdGpuProbe:
    """Reads AMD GPUs through sysfs."""

    def __init__(self, root: str = "/") -> None:
        self._root = Path(root)
        self._silent_gpu_ids: set[int] = set()

    def __call__(self, release: bool) -> dict[str, Any]:
        """Read all GPUs. Nothing stays open, so there is nothing to ``release``. Raises OSError."""
        gpus = _list_gpus(self._root)
        # A silent GPU does not answer on the PCI bus. It counts as lost only if it is silent in two
        # calls in a row, because a reset also silences a GPU for a moment.
        silent_before = self._silent_gpu_ids
        self._silent_gpu_ids = {gpu.id for gpu in gpus if _is_silent(gpu)}
        readings = {}
        for index, gpu in enumerate(gpus):
            if gpu.id in self._silent_gpu_ids:
                values = {"pci": _format_pci_address(gpu)}
                if gpu.id in silent_before:
                    values["error"] = "GpuIsLost"
            else:
                values = _read_gpu(gpu)
            readings[str(index)] = values
        # Readings are by kind of device, then by device. The key "" stands for the whole node.
        return {"driver": {"": {"gpus": len(gpus), "error": ""}}, "gpu": readings}


read_gpus = AmdGpuProbe()


def read_memory(root: str = "/") -> dict[str, Any]:
    """Return the memory of each GPU that reports it, by index. Raises OSError.

    Each has its ``uuid``, its ``total`` and ``used`` bytes, and the bytes of its ``processes``.
    """
    gpus = {}
    for index, gpu in enumerate(_list_gpus(Path(root))):
        with suppress(*UNREADABLE):
            # Skip a partition of a GPU, because the files describe all partitions together.
            if not _is_partitioned(gpu):
                total = gpu.read_number("mem_info_vram_total")
                used = gpu.read_number("mem_info_vram_used")
                gpus[str(index)] = {
                    "uuid": gpu.uuid,
                    "total": total,
                    "used": used,
                    "processes": _read_process_memory(gpu),
                }
    return gpus
