"""Lists the GPUs that PyTorch can use. It starts the driver, so call it only in a child process."""

from __future__ import annotations

from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from keepstep.accelerators.vendors import NVIDIA, VENDORS

IN_USE_BYTES = 2 << 30  # more than the driver and this process take


def inventory() -> dict[str, Any]:
    """Return ``versions``, the ``variable`` that lists visible GPUs, the ``gpus`` in PyTorch's
    order, and the ``error`` of their start.

    ``gpus`` is None if PyTorch is missing or built only for CPUs.
    """
    if find_spec("torch") is None:
        return {
            "versions": {"torch": "not installed"},
            "variable": NVIDIA.visible,
            "gpus": None,
            "error": "",
        }
    import torch

    vendor = next((row for row in VENDORS if getattr(torch.version, row.build)), NVIDIA)
    versions = {
        "torch": str(torch.__version__),
        vendor.build.upper(): getattr(torch.version, vendor.build),
        "NCCL": None,
        "driver": None,
    }
    with suppress(OSError):
        versions["driver"] = (
            Path("/sys/module", vendor.kernel_module, "version").read_text().strip()
        )
    if torch.distributed.is_available() and torch.distributed.is_nccl_available():
        versions["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    found = {"versions": versions, "variable": vendor.visible, "gpus": None, "error": ""}
    kind = torch.accelerator.current_accelerator()
    if kind is None:
        return found
    try:
        return found | {"gpus": _gpus(torch.get_device_module(kind))}
    except RuntimeError as error:
        return found | {"gpus": [], "error": str(error).strip().partition("\n")[0]}


def _gpus(module: Any) -> list[dict[str, Any]]:
    if not hasattr(module, "get_device_properties"):
        return [{"name": module.__name__, "memory": 0, "in_use": False}] * module.device_count()
    from workers.health.monitor import idle_gpus
    from workers.health.probes.nvml import read_gpus

    reading = read_gpus(release=True)
    known = {gpu.get("uuid") for gpu in reading.get("gpu", {}).values() if not gpu.get("mig")}
    idle = idle_gpus(reading, "", reserved=True)
    module.init()  # without a GPU, it raises the reason
    gpus = []
    for index in range(module.device_count()):
        properties = module.get_device_properties(index)
        uuid = f"GPU-{getattr(properties, 'uuid', '')}"
        if uuid in known:
            in_use = uuid not in idle
        else:  # only without NVML, because this question itself takes memory on the GPU
            free, total = module.mem_get_info(index)
            in_use = total - free > IN_USE_BYTES
        gpus.append({"name": properties.name, "memory": properties.total_memory, "in_use": in_use})
    return gpus
