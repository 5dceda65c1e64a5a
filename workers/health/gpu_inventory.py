"""Lists the GPUs that PyTorch can use. It starts the driver, so call it only in a child process."""

from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from keepstep.system.accelerators.vendors import NVIDIA, VENDORS

IN_USE_BYTES = 2 << 30  # more than the driver and this process take


def inventory() -> dict[str, Any]:
    """Describe the software and the GPUs of this machine, as PyTorch sees them.

    ``versions``: of PyTorch, its GPU libraries and the driver.
    ``variable``: the environment variable that lists the visible GPUs.
    ``gpus``: in PyTorch's order; None if PyTorch is missing or built only for CPUs.
    ``error``: why the GPUs did not start, or "".
    """
    if find_spec("torch") is None:
        return {
            "versions": {"torch": "not installed"},
            "variable": NVIDIA.visible,
            "gpus": None,
            "error": "",
        }
    import torch

    # The vendor that this PyTorch is built for, by ``torch.version.cuda`` or its counterpart.
    vendor = next(
        (
            candidate
            for candidate in VENDORS
            if getattr(torch.version, candidate.torch_version_attribute)
        ),
        NVIDIA,
    )
    versions = {
        "torch": str(torch.__version__),
        vendor.torch_version_attribute.upper(): getattr(
            torch.version, vendor.torch_version_attribute
        ),
        "NCCL": None,
        "driver": None,
    }
    with suppress(OSError):
        versions["driver"] = (
            Path("/sys/module", vendor.kernel_module, "version").read_text().strip()
        )
    if torch.distributed.is_available() and torch.distributed.is_nccl_available():
        versions["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    result = {"versions": versions, "variable": vendor.visible, "gpus": None, "error": ""}
    kind = torch.accelerator.current_accelerator()
    if kind is None:
        return result
    try:
        return result | {"gpus": _describe_gpus(torch.get_device_module(kind))}
    except RuntimeError as error:
        return result | {"gpus": [], "error": str(error).strip().partition("\n")[0]}


def _describe_gpus(device_module: Any) -> list[dict[str, Any]]:
    """Return each GPU's name, bytes of memory, and whether a program uses it.

    ``device_module`` is ``torch.cuda``, or its counterpart for another accelerator.
    """
    # For an accelerator that describes no devices, we can only count them.
    if not hasattr(device_module, "get_device_properties"):
        return [
            {"name": device_module.__name__, "memory": 0, "in_use": False}
        ] * device_module.device_count()
    from workers.health.monitor import idle_gpus
    from workers.health.probes.nvml import read_gpus

    # NVML shows which GPUs are idle. We match them with PyTorch's devices by their UUIDs.
    # ``release`` closes NVML again. ``idle_gpus`` never lists a GPU that MIG has partitioned, so
    # treat such a GPU as unknown to NVML.
    reading = read_gpus(release=True)
    uuids_in_nvml = {
        gpu.get("uuid") for gpu in reading.get("gpu", {}).values() if not gpu.get("mig")
    }
    # These arguments ask for all GPUs, including those that allow only one process.
    idle_uuids = idle_gpus(reading, visible="", reserved=True)
    device_module.init()  # without a GPU, it raises the reason
    gpus = []
    for index in range(device_module.device_count()):
        properties = device_module.get_device_properties(index)
        uuid = f"GPU-{getattr(properties, 'uuid', '')}"
        if uuid in uuids_in_nvml:
            in_use = uuid not in idle_uuids
        else:
            # This is only the fallback, because ``mem_get_info`` itself takes memory on the GPU.
            free, total = device_module.mem_get_info(index)
            in_use = total - free > IN_USE_BYTES
        gpus.append({"name": properties.name, "memory": properties.total_memory, "in_use": in_use})
    return gpus
