"""Copies tensors from accelerators into a slot, with one wait for all of them. That needs page-locked memory, which CUDA calls pinned."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import sys
import threading
import weakref
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any

from keepstep.accelerators import vendors
from keepstep.accelerators.torch_build import accelerator_type
from keepstep.snapshot.copying import Copier

NOT_LOCKED = (
    "keepstep: Cannot page-lock the memory of snapshots ({problem}). Snapshots still work, but pause training for longer. "
    "Check the node's free memory and its limit for locked memory (`ulimit -l`)"
)


def devices_of(parts: Iterable[Sequence[Any]]) -> set[Any]:
    """Return the accelerators that hold any of the arrays."""
    if (kind := accelerator_type()) is None:
        return set()
    found = {array.device for arrays in parts for array in arrays if not getattr(array, "is_cpu", True)}
    return {device for device in found if device.type == kind}


def download(parts: Iterable[tuple[Sequence[Any], Copier]], devices: set[Any], is_locked: bool) -> list[list[Any]]:
    """Copy the tensors on ``devices``. A part is (arrays, their copier). Return the arrays, with targets instead of those."""
    torch, result = sys.modules["torch"], []
    for device in devices:
        torch.accelerator.synchronize(device)  # the script may still write on streams that we don't know
    with torch.no_grad():
        for arrays, copier in parts:
            result.append(list(arrays))
            for i, target in copier.missing(arrays).items():
                if getattr(arrays[i], "device", None) in devices:
                    # torch would apply a pending negation on the host, before the bytes arrive.
                    result[-1][i] = target.copy_(arrays[i].resolve_neg().resolve_conj(), non_blocking=is_locked)
    for device in devices:
        torch.accelerator.synchronize(device)
    return result


class PageLock:
    """Page-locks a mapping if it can, and keeps it mapped and locked as long as this object lives."""

    def __init__(self, memory: mmap.mmap, device: Any) -> None:
        self.is_locked = False
        version = sys.modules["torch"].version
        vendor = next((row for row in vendors.VENDORS if getattr(version, row.build, None)), None)
        if vendor is None:
            return
        # A failure stays in the thread's "last error", and torch would raise it at the script's next kernel. So use another thread.
        thread = threading.Thread(target=self._lock, args=(vendor, memory, device), name="keepstep-page-lock")
        with contextlib.suppress(RuntimeError):  # some versions of Python start no threads at exit
            thread.start()
            thread.join()

    def _lock(self, vendor: vendors.Vendor, memory: mmap.mmap, device: Any) -> None:
        address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        try:
            with sys.modules["torch"].accelerator.device_index(device.index):  # a new thread would start GPU 0
                vendor.lock_pages(address, len(memory))
        except RuntimeError as error:
            _warn(str(error))
            return
        self.is_locked = True
        weakref.finalize(self, _unlock, vendor, address, memory, device, os.getpid()).atexit = False
        memory.madvise(mmap.MADV_DONTFORK)  # drivers differ in whether a fork inherits locked pages


def _unlock(vendor: vendors.Vendor, address: int, memory: mmap.mmap, device: Any, owner: int) -> None:
    if os.getpid() != owner:  # a fork must not call the driver, nor unmap addresses that it may have reused
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(memory))
        return
    with contextlib.suppress(RuntimeError), sys.modules["torch"].accelerator.device_index(device.index):  # the GPU may be broken
        vendor.unlock_pages(address)


@cache
def _warn(problem: str) -> None:
    print(NOT_LOCKED.format(problem=problem), file=sys.stderr, flush=True)
