"""The active checks that need PyTorch: GPUs and all-reduce."""

import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist

from keepstep.protocol.peer_address import address_family
from keepstep.system.accelerators.vendors import (
    NVIDIA,
    VENDORS,
    configures_interface,
    detect_vendor,
)
from workers.contract.health import CheckStatus
from workers.health.checks.known_results import (
    MB,
    CheckFailedError,
    CheckOptions,
    CheckOutput,
    make_test_matrix,
    verify_product,
)
from workers.system.network import find_interface

BATCH = 256  # products at once, of 1 MB each; enough to fill all cores of a GPU
REPEATS = 5
# The size of an all-reduce.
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


def _find_accelerator_type() -> str | None:
    """Return the type of device that PyTorch is built for.

    Return None if that is the CPU, or another vendor's GPU than the node has.
    """
    kind = torch.accelerator.current_accelerator()
    node_vendor = detect_vendor() or NVIDIA
    is_for_other_vendor = any(
        getattr(torch.version, vendor.torch_version_attribute, None)
        for vendor in VENDORS
        if vendor.probe != node_vendor.probe
    )
    return None if kind is None or is_for_other_vendor else str(kind.type)


def _describe_device(device: torch.device) -> str:
    """Return the device's name as the operator knows it. Its index counts only visible GPUs."""
    if device.type == "cpu":
        return "the CPU"
    name = os.environ[(detect_vendor() or NVIDIA).visible].split(",")[device.index]
    return f"GPU {name}" if name.isdigit() else name


def check_gpus(options: CheckOptions) -> CheckOutput:
    """Exercise all GPUs at the same time, which also tests power supply and cooling."""
    kind = _find_accelerator_type()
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
        return excuse_gpu_error(error)  # raises it again if the GPU may be at fault
    return {
        "message": f"every idle GPU ({options.gpus}) multiplies correctly, and copies memory",
        "gb_per_s": min(speeds),
    }


def exercise_device(options: CheckOptions, device: str, batch: int) -> float:
    """Multiply and copy on one device. Return its copy speed in GB/s. Raises CheckFailedError."""
    name = _describe_device(torch.device(device))
    values = torch.from_numpy(make_test_matrix()).to(device).repeat(batch, 1, 1)
    for _ in options.rounds():
        for matrices in (values, values.half()):  # 16-bit floats use the tensor cores
            products = matrices @ matrices
            # We check the first product against the known result, and the others against the first.
            verify_product(options, products[0].float().cpu().numpy(), name)
            if not (products == products[0]).all():
                raise CheckFailedError(
                    f"{name} computed different results for the same matrix product"
                )
    copy = torch.zeros_like(values)
    began = _synchronize_and_time(copy)
    for _repeat in range(REPEATS):
        copy.copy_(values)
    seconds = _synchronize_and_time(copy) - began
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
    """Be one rank of an all-reduce, check its sum, and measure its speed.

    ``meeting``: host and port of rank 0. ``address``: this node's. ``gpu``: None for the CPU.
    ``corrupt``: send a wrong value on purpose, for a drill.
    """
    on_gpu = gpu is not None
    kind = _find_accelerator_type()
    if on_gpu and kind is None:
        return WRONG_BUILD
    device = f"{kind}:{gpu}" if on_gpu else "cpu"
    # Try the device before we join. An error that is no fault of the hardware, such as a driver
    # that is too old, must not fail the check.
    try:
        if gpu is not None:
            torch.accelerator.set_device_index(gpu)
        _synchronize_and_time(torch.ones(1, device=device))
    except RuntimeError as error:
        return excuse_gpu_error(error)
    _join_process_group(meeting, rank, size, address, device, timedelta(seconds=timeout_s))
    size_mb = GPU_MB if on_gpu else CPU_MB
    period = 251  # a prime, so that a misplaced chunk shows
    value_count = size_mb * MB // torch.float32.itemsize
    pattern = torch.arange(float(period)).to(device).repeat(value_count // period)
    seconds = []
    is_correct = True
    for _ in range(REPEATS):
        values = pattern * (rank + 1)
        values[0] += 1 if corrupt else 0
        began = _synchronize_and_time(values)
        dist.all_reduce(values)
        seconds.append(_synchronize_and_time(values) - began)
        # The factors of all ranks add up to 1 + 2 + ... + size.
        if not torch.equal(values, pattern * (size * (size + 1) // 2)):
            is_correct = False  # we raise only at the end, because the other ranks wait for us
    dist.barrier()
    dist.destroy_process_group()
    if not is_correct:
        raise CheckFailedError("the all-reduce returned a wrong sum")
    # "bus bandwidth", as NVIDIA's nccl-tests define it.
    bus_bytes = size_mb * MB * 2 * (size - 1) / size
    return {
        "message": f"{size} {'GPUs' if on_gpu else 'processes'} summed {size_mb} MB",
        "gb_per_s": bus_bytes / min(seconds) / 1e9,
    }


def _join_process_group(
    meeting: tuple[str, int], rank: int, size: int, address: str, device: str, timeout: timedelta
) -> None:
    """Join the ranks that meet at rank 0's host and port, over the interface of ``address``."""
    interface = find_interface(address)
    if interface:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
        # Don't override an NCCL config file that names the interface. "=" asks for an exact match.
        if not configures_interface(os.environ):
            os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")
    host, port = meeting
    listener = None
    if rank == 0:  # we open the socket ourselves, because torch would listen on every address
        listener = socket.create_server((host, port), family=address_family(host)).detach()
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


def _synchronize_and_time(tensor: torch.Tensor) -> float:
    """Wait until the device has computed the tensor, and return the time."""
    tensor.view(-1)[0].item()
    return time.perf_counter()
