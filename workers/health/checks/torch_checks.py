"""The active checks that need PyTorch: GPUs and all-reduce."""

from __future__ import annotations

import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from keepstep.accelerators.nccl_config import configures_interface
from keepstep.accelerators.vendors import NVIDIA, VENDORS, detect_vendor
from keepstep.protocol.peer_address import address_family
from workers.contract.health import CheckStatus
from workers.health.checks.known_results import (
    MB,
    CheckFailedError,
    CheckOptions,
    CheckOutput,
    make_test_matrix,
    verify_product,
)
from workers.network.interfaces import find_interface

BATCH = 256  # products at once, of 1 MB each; enough to fill all cores of a GPU
REPEATS = 5
# Of an all-reduce.
GPU_MB = 256
CPU_MB = 4
WRONG_BUILD = {
    "status": CheckStatus.SKIPPED,
    "message": "this build of PyTorch does not support the node's GPUs",
}
# Parts of CUDA and ROCm errors that say nothing about the hardware.
NOT_A_FAULT = {
    **dict.fromkeys(
        ("is too old", "version is insufficient", "no kernel image", "ARCH_MISMATCH"),
        CheckStatus.SKIPPED,
    ),
    **dict.fromkeys(("invalid device function", "NoBinaryForGpu"), CheckStatus.SKIPPED),
    **dict.fromkeys(("out of memory", "ALLOC_FAILED", "busy or unavailable"), CheckStatus.UNKNOWN),
}


def excuse_gpu_error(error: Exception) -> CheckOutput:
    """Return a result if PyTorch does not suit the GPU, or another program uses it.

    Raise any other error again.
    """
    for words, status in NOT_A_FAULT.items():
        if words in str(error):
            return {
                "status": status,
                "message": f"PyTorch cannot use the GPU: {str(error).splitlines()[0][:200]}",
            }
    raise error


def _accelerator() -> str | None:
    """Return the type of device that PyTorch is built for; None if that is the CPU, or another
    vendor's GPU than the node has.
    """
    kind = torch.accelerator.current_accelerator()
    ours = detect_vendor() or NVIDIA
    foreign = any(
        getattr(torch.version, vendor.build, None)
        for vendor in VENDORS
        if vendor.probe != ours.probe
    )
    return None if kind is None or foreign else str(kind.type)


def _name(device: torch.device) -> str:
    """Return the name that the operator knows: the number of a device counts only the
    visible ones.
    """
    if device.type == "cpu":
        return "the CPU"
    name = os.environ[(detect_vendor() or NVIDIA).visible].split(",")[device.index]
    return f"GPU {name}" if name.isdigit() else name


def check_gpus(options: CheckOptions) -> CheckOutput:
    """Exercise all GPUs at the same time, which also tests power supply and cooling."""
    kind = _accelerator()
    if kind is None:
        return WRONG_BUILD
    try:
        with ThreadPoolExecutor(options.gpus) as pool:
            speeds = list(
                pool.map(
                    partial(exercise_device, options, batch=BATCH),
                    [f"{kind}:{index}" for index in range(options.gpus)],
                )
            )
    except RuntimeError as error:
        return excuse_gpu_error(error)
    return {
        "message": f"every idle GPU ({options.gpus}) multiplies correctly, and copies memory",
        "gb_per_s": min(speeds),
    }


def exercise_device(options: CheckOptions, device: str, batch: int) -> float:
    """Multiply and copy on one device. Return its copy speed in GB/s. Raises CheckFailedError."""
    name = _name(torch.device(device))
    values = torch.from_numpy(make_test_matrix()).to(device).repeat(batch, 1, 1)
    for _ in options.rounds():
        for typed in (values, values.half()):  # 16-bit floats use the tensor cores
            products = typed @ typed
            verify_product(options, products[0].float().cpu().numpy(), name)
            if not (products == products[0]).all():
                raise CheckFailedError(
                    f"{name} computed different results for the same matrix product"
                )
    copy = torch.zeros_like(values)
    began = _when_ready(copy)
    for _repeat in range(REPEATS):
        copy.copy_(values)
    seconds = _when_ready(copy) - began
    if not torch.equal(copy, values):
        raise CheckFailedError(f"data changed while it was copied in the memory of {name}")
    return float(REPEATS * values.nbytes / seconds / 1e9)


def all_reduce(
    meeting: tuple[str, int],
    rank: int,
    size: int,
    address: str,
    gpu: int | None,
    timeout_s: float,
    corrupt: bool,
) -> CheckOutput:
    """Be one rank of an all-reduce.

    ``meeting``: host and port of rank 0. ``address``: this node's. ``gpu``: None for the CPU.
    """
    on_gpu = gpu is not None
    kind = _accelerator()
    if on_gpu and kind is None:
        return WRONG_BUILD
    device = f"{kind}:{gpu}" if on_gpu else "cpu"
    try:
        if gpu is not None:
            torch.accelerator.set_device_index(gpu)
        _when_ready(torch.ones(1, device=device))
    except RuntimeError as error:
        return excuse_gpu_error(error)
    _join(meeting, rank, size, address, device, timedelta(seconds=timeout_s))
    size_mb = GPU_MB if on_gpu else CPU_MB
    # A prime, so that a misplaced chunk shows.
    pattern = torch.arange(251.0).to(device).repeat(size_mb * MB // 4 // 251)
    seconds = []
    right = True
    for _ in range(REPEATS):
        values = pattern * (rank + 1)
        values[0] += corrupt
        began = _when_ready(values)
        dist.all_reduce(values)
        seconds.append(_when_ready(values) - began)
        right &= torch.equal(values, pattern * (size * (size + 1) // 2))
    dist.barrier()
    dist.destroy_process_group()
    if not right:
        raise CheckFailedError("the all-reduce returned a wrong sum")
    # "bus bandwidth", as NVIDIA's nccl-tests define it.
    bus_bytes = size_mb * MB * 2 * (size - 1) / size
    return {
        "message": f"{size} {'GPUs' if on_gpu else 'processes'} summed {size_mb} MB",
        "gb_per_s": bus_bytes / min(seconds) / 1e9,
    }


def _join(
    meeting: tuple[str, int], rank: int, size: int, address: str, device: str, timeout: timedelta
) -> None:
    interface = find_interface(address)
    if interface:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
        if not configures_interface(os.environ):
            os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")
    host, port = meeting
    # By default, torch listens on every address.
    listener = (
        socket.create_server((host, port), family=address_family(host)).detach()
        if rank == 0
        else None
    )
    store = dist.TCPStore(
        host, port, size, is_master=rank == 0, timeout=timeout, master_listen_fd=listener
    )
    dist.init_process_group(
        dist.get_default_backend_for_device(device),
        store=store,
        rank=rank,
        world_size=size,
        timeout=timeout,
    )


def _when_ready(tensor: Any) -> float:
    """Wait until the device has computed the tensor, and return the time."""
    tensor.view(-1)[0].item()
    return time.perf_counter()
