"""Gets XIDs, NVIDIA's GPU errors, from NVML's events, which need no privilege.

It has its own child process, so that no event is lost when another query to NVML hangs.
"""

from __future__ import annotations

from contextlib import suppress
from ctypes import c_void_p, cast
from typing import Any

import pynvml as nv

from workers.health.probes.nvml import error_name, pci_address

WAIT_MS = 10  # NVML queues events between polls; 0 may wait forever
EVENTS_PER_POLL = 10_000


class XidReader:
    """Collects XIDs from NVML's events."""

    def __init__(self) -> None:
        self._is_open = False
        self._event_set: Any = None
        self._watched_indexes: set[int] = set()
        # By handle; a lost GPU no longer answers with its address.
        self._addresses: dict[int | None, str] = {}

    def __call__(self) -> dict[str, Any]:
        """Return the new XIDs as ``lines`` in the form of the kernel log.

        ``error`` says why some may go unseen. It is empty if we watch all GPUs.
        """
        lines: list[str] = []
        try:
            error = self._register()
            # A timeout means that no more events are waiting.
            with suppress(nv.NVMLError_Timeout):
                while self._watched_indexes and len(lines) < EVENTS_PER_POLL:
                    lines.append(
                        self._format_as_log_line(nv.nvmlEventSetWait_v2(self._event_set, WAIT_MS))
                    )
        except nv.NVMLError as failure:
            error = error_name(failure)
            self._close()  # so that the next call starts over
        # A probe's reading has values by signal, then by subject. The subject "" is the whole node.
        return {"events": {"": {"lines": list(dict.fromkeys(lines)), "error": error}}}

    def _register(self) -> str:
        """Watch each GPU that we don't watch yet. Return the first refusal, or nothing."""
        if not self._is_open:
            nv.nvmlInit()
            self._is_open = True
            self._event_set = nv.nvmlEventSetCreate()
        refusal = ""
        for index in sorted(set(range(nv.nvmlDeviceGetCount())) - self._watched_indexes):
            try:
                gpu = nv.nvmlDeviceGetHandleByIndex(index)
                self._addresses[cast(gpu, c_void_p).value] = pci_address(gpu)
                nv.nvmlDeviceRegisterEvents(gpu, nv.nvmlEventTypeXidCriticalError, self._event_set)
                self._watched_indexes.add(index)
            except nv.NVMLError as error:
                refusal = refusal or f"{error_name(error)} for GPU {index}"
        return refusal

    def _format_as_log_line(self, event: Any) -> str:
        handle = cast(event.device, c_void_p).value
        address = self._addresses.get(handle) or pci_address(event.device)
        return f"NVRM: Xid (PCI:{address}): {event.eventData}, from an NVML event"

    def _close(self) -> None:
        if self._event_set is not None:
            with suppress(nv.NVMLError):
                nv.nvmlEventSetFree(self._event_set)
        if self._is_open:
            with suppress(nv.NVMLError):
                nv.nvmlShutdown()
        self._is_open = False
        self._event_set = None
        self._watched_indexes = set()
        self._addresses = {}


read_xids = XidReader()
