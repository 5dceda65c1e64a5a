"""Prints as JSON which libraries this Python has, and which GPUs its PyTorch sees.

Arguments: the UUIDs of the GPUs of which the doctor knows already whether they are in use.
"""

import json
import platform
import sys
from contextlib import suppress
from ctypes.util import find_library
from importlib.metadata import PackageNotFoundError, packages_distributions, version
from importlib.util import find_spec
from typing import Any

LIBRARIES = ("lightning", "transformers", "accelerate", "peft", "bitsandbytes", "jax", "triton")
FP8_CAPABILITY = (8, 9)  # Ada
IN_USE_BYTES = 2 << 30  # more than the driver and this process take


def describe_gpu(device_module: Any, index: int) -> dict[str, Any]:
    """``device_module`` is ``torch.cuda``, or its counterpart for another accelerator."""
    if not hasattr(device_module, "get_device_properties"):
        return {"name": device_module.__name__, "memory": 0, "uuid": "", "in_use": False}
    properties = device_module.get_device_properties(index)
    uuid = f"GPU-{getattr(properties, 'uuid', '')}"
    # This question itself takes memory on the GPU, so avoid it if we can.
    free, total = (0, 0) if uuid in sys.argv else device_module.mem_get_info(index)
    in_use = total - free > IN_USE_BYTES
    return {
        "name": properties.name,
        "memory": properties.total_memory,
        "uuid": uuid,
        "in_use": in_use,
    }


def describe_python() -> dict[str, Any]:
    """Return the inventory. Its ``error`` says why it has no GPUs."""
    import torch

    versions = {"Python of the jobs": platform.python_version(), "torch": str(torch.__version__)}
    versions |= {"CUDA": torch.version.cuda or "", "HIP": torch.version.hip or ""}
    if torch.distributed.is_available() and torch.distributed.is_nccl_available():
        versions["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    for library in LIBRARIES:
        with suppress(PackageNotFoundError):
            versions[library] = version(library)
    if any(module.startswith(("jax_cuda", "jax_rocm")) for module in packages_distributions()):
        versions["jax for GPUs"] = versions.get("jax", "")
    inventory = {"venv": sys.prefix, "versions": versions, "gpus": [], "error": ""}
    if not (find_spec("numpy") and (find_spec("xxhash") or find_library("xxhash"))):
        return inventory | {"error": "it lacks a package. Run `pip install numpy xxhash` there"}
    try:
        kind = torch.accelerator.current_accelerator()
        if kind is None:
            return inventory | {"error": "its PyTorch is built only for CPUs"}
        device_module = torch.get_device_module(kind)
        getattr(device_module, "init", lambda: None)()  # without a GPU, it raises the reason
        gpus = [describe_gpu(device_module, i) for i in range(device_module.device_count())]
    except RuntimeError as error:
        return inventory | {"error": str(error).strip().partition("\n")[0]}
    if gpus and torch.version.cuda and torch.cuda.get_device_capability() >= FP8_CAPABILITY:
        with suppress(PackageNotFoundError):
            versions["transformer_engine for FP8"] = version("transformer_engine")
    return inventory | {"gpus": gpus}


if __name__ == "__main__":
    print(f"\n{json.dumps(describe_python())}")
