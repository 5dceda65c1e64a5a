"""Copies tensors from accelerators into a slot, with one wait for all of them.

That needs page-locked memory, which CUDA calls pinned.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any

from keepstep.snapshot.writing.host_copy import ArrayCopier
from keepstep.system.accelerators import vendors
from keepstep.system.accelerators.vendors import accelerator_type

if TYPE_CHECKING:
    import torch

SectionCopies = Iterable[tuple[Sequence[Any], ArrayCopier]]  # (arrays, their copier)
POLL_S = 0.002
# A GPU has one engine for all downloads. A step that reads a value waits for at most this much.
PIECE_BYTES = 32 << 20
NOT_LOCKED = (
    "keepstep: Cannot page-lock the memory of snapshots ({problem}). "
    "Snapshots still work, but pause training for longer. "
    "Check the node's free memory and its limit for locked memory (`ulimit -l`)"
)


def devices_of(arrays: Sequence[Any]) -> set[torch.device]:
    """Return the accelerators that hold any of the arrays."""
    accelerator = accelerator_type()
    if accelerator is None:
        return set()
    # A NumPy array has no ``is_cpu``.
    devices = {array.device for array in arrays if not getattr(array, "is_cpu", True)}
    return {device for device in devices if device.type == accelerator}


def synchronize(devices: set[torch.device]) -> None:
    """Wait for all streams of these devices."""
    for device in devices:
        sys.modules["torch"].accelerator.synchronize(device)


def copy_to_host(parts: SectionCopies, devices: set[torch.device], is_locked: bool) -> list[Any]:
    """Copy the tensors on ``devices`` into their slot, the snapshot's shared memory, and wait.

    ``parts`` has a pair of (arrays, copier) for each section of the slot. Return all those arrays
    in one list, in which each copied tensor is replaced by its view of the slot. ``is_locked`` says
    that the slot is page-locked.
    """
    synchronize(devices)  # the script may still write on streams that we don't know
    with sys.modules["torch"].no_grad():
        result = _queue_copies(parts, devices, is_locked)
    synchronize(devices)
    return result


def _queue_copies(
    parts: SectionCopies,
    devices: set[torch.device],
    is_locked: bool,
    make_room: Callable[[int], None] = lambda size: None,
) -> list[Any]:
    """Queue the copy of each tensor on ``devices`` into its slot, on the current streams.

    Return the arrays of all parts in one list, in which each copied tensor is replaced by its view
    of the slot. The copies are asynchronous only if the slot ``is_locked``. Each piece of a tensor
    is queued after a call of ``make_room`` with its bytes.
    """
    result: list[Any] = []
    for arrays, copier in parts:
        part_start = len(result)
        result += arrays
        # ``find_missing`` leaves out the frozen tensors that the slot already holds.
        for i, target in copier.find_missing(arrays).items():
            if getattr(arrays[i], "device", None) in devices:
                # Resolve a lazy negation or conjugation on the device. Otherwise torch would apply
                # it on the host, before the bytes have arrived.
                source = arrays[i].resolve_neg().resolve_conj()
                for target_piece, source_piece in _cut_into_pieces(target, source):
                    make_room(target_piece.nbytes)
                    target_piece.copy_(source_piece, non_blocking=is_locked)
                result[part_start + i] = target
    return result


def _cut_into_pieces(target: Any, source: Any) -> Iterable[tuple[Any, Any]]:
    """Return matching views of two tensors, with at most PIECE_BYTES each if that needs no copy."""
    if target.nbytes <= PIECE_BYTES or not source.is_contiguous():
        return [(target, source)]
    length = PIECE_BYTES // target.element_size()
    return zip(target.view(-1).split(length), source.view(-1).split(length), strict=True)


class SideStreamCopy:
    """A download that another thread queues on side streams, once the ``devices`` are idle.

    For each stream that had to wait for it, ``holds`` has a timed event from before and after that
    wait.

    It goes piece by piece, so that the script's own downloads get in between. Set ``hurry`` once
    training waits for it.
    """

    def __init__(self, devices: set[torch.device]) -> None:
        self._torch = sys.modules["torch"]
        self._devices = devices
        self._done_events: dict[torch.device, torch.Event] = {}
        self.holds: dict[torch.Stream, tuple[torch.Event, torch.Event]] = {}
        self.hurry = threading.Event()
        self._queued_bytes = 0

    def queue(self, parts: SectionCopies, is_locked: bool) -> list[Any]:
        """Queue the copies of the tensors into their slot, and return the arrays.

        The result must hold no live tensor, which training could still change. So each copied
        tensor is replaced by its view of the slot, and tensors on the CPU are copied too, at once.
        """
        for device in self._devices:
            self._torch.accelerator.set_device_index(device.index)  # a new thread would start GPU 0
            self._torch.accelerator.set_stream(_side_stream(device))
        devices = {*self._devices, self._torch.device("cpu")}
        arrays = _queue_copies(parts, devices, is_locked, self._make_room)
        self._done_events = self._record_events()
        # What is still on a device is frozen, and in the slot already. Replace it with a meta
        # tensor: if the slot's copy is damaged, it is too late to repair it from the live one.
        return [
            array if getattr(array, "is_cpu", True) else self._torch.empty(0, device="meta")
            for array in arrays
        ]

    def _make_room(self, size: int) -> None:
        """Wait for the queued copies, if ``size`` more bytes would exceed a piece."""
        self._queued_bytes += size
        if self._queued_bytes > PIECE_BYTES:
            self._queued_bytes = size
            _poll_events(self._record_events().values(), self.hurry)

    def _record_events(self) -> dict[torch.device, torch.Event]:
        return {device: _side_stream(device).record_event() for device in self._devices}

    def poll(self, abandoned: threading.Event) -> bool:
        """Wait without spinning. Return whether the download has arrived."""
        return _poll_events(self._done_events.values(), abandoned)

    def wait(self) -> None:
        for event in self._done_events.values():
            event.synchronize()

    def hold_current_stream(self) -> None:
        """Make the caller's streams wait for the download. The host goes on."""
        for device, done in self._done_events.items():
            stream = self._torch.accelerator.current_stream(device)
            if stream not in self.holds:
                begun = stream.record_event(self._torch.Event(device, enable_timing=True))
                stream.wait_event(done)
                ended = stream.record_event(self._torch.Event(device, enable_timing=True))
                self.holds[stream] = begun, ended


def _poll_events(events: Collection[torch.Event], given_up: threading.Event) -> bool:
    while not all(event.query() for event in events):
        if given_up.wait(POLL_S):
            return False
    return True


@cache
def _side_stream(device: torch.device) -> Any:
    return sys.modules["torch"].Stream(device)


class PageLock:
    """Page-locks a mapping if it can, and keeps it mapped and locked while this object lives."""

    def __init__(self, memory: memoryview, device: torch.device) -> None:
        self.is_locked = False
        version = sys.modules["torch"].version
        # ``torch.version`` has an attribute for the vendor that torch was built for.
        vendor = next(
            (row for row in vendors.VENDORS if getattr(version, row.torch_version_attribute, None)),
            None,
        )
        if vendor is None:
            return
        # A failure stays in the thread's "last error", and torch would raise it at the script's
        # next kernel. So use another thread.
        thread = threading.Thread(
            target=self._lock, args=(vendor, memory, device), name="keepstep-page-lock"
        )
        with contextlib.suppress(RuntimeError):  # some versions of Python start no threads at exit
            thread.start()
            thread.join()

    def _lock(self, vendor: vendors.GpuVendor, memory: memoryview, device: torch.device) -> None:
        address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        try:
            with _using_device(device):  # a new thread would start GPU 0
                vendor.lock_pages(address, len(memory))
        except RuntimeError as error:
            _warn(str(error))
            return
        self.is_locked = True
        finalizer = weakref.finalize(self, _unlock, vendor, address, memory, device, os.getpid())
        # Unlock when this object is freed, but not at the exit of the process.
        finalizer.atexit = False


def _using_device(device: torch.device) -> Any:
    """Return a context in which ``device`` is the current one.

    Before torch 2.8, only the device's own module has that.
    """
    torch = sys.modules["torch"]
    using = (
        getattr(torch.accelerator, "device_index", None) or torch.get_device_module(device).device
    )
    return using(device.index)


def _unlock(
    vendor: vendors.GpuVendor,
    address: int,
    memory: memoryview,
    device: torch.device,
    locking_pid: int,
) -> None:
    """Undo a page lock. ``memory`` is passed so that it stays mapped until then."""
    if os.getpid() != locking_pid:  # a fork must not call the driver
        return
    with contextlib.suppress(RuntimeError), _using_device(device):  # the GPU may be broken
        vendor.unlock_pages(address)


@cache
def _warn(problem: str) -> None:
    """Print the warning, once for each problem."""
    print(NOT_LOCKED.format(problem=problem), file=sys.stderr, flush=True)
