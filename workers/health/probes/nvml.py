"""The probes for NVIDIA's GPUs. They run in child processes, because any call to NVML can hang.

``read_xids`` gets XIDs, NVIDIA's GPU errors, from NVML's events, which need no privilege. It has
its own child process, so that no event is lost when another query hangs.
"""

from collections.abc import Callable
from contextlib import suppress
from ctypes import byref, c_void_p, cast
from typing import Any

import pynvml as nv

GPU_LOST_ERRORS = (nv.NVML_ERROR_GPU_IS_LOST, nv.NVML_ERROR_RESET_REQUIRED)
RETIREMENT_CAUSES = (
    nv.NVML_PAGE_RETIREMENT_CAUSE_MULTIPLE_SINGLE_BIT_ECC_ERRORS,
    nv.NVML_PAGE_RETIREMENT_CAUSE_DOUBLE_BIT_ECC_ERROR,
)


def pci_address(gpu: Any) -> str:
    """Return the address in the form that the kernel log uses."""
    info = nv.nvmlDeviceGetPciInfo(gpu)
    return f"{info.domain:04x}:{info.bus:02x}:{info.device:02x}"


def _memory_percent(gpu: Any) -> Any:
    memory = nv.nvmlDeviceGetMemoryInfo(gpu)
    return round(100 * memory.used / max(1, memory.total), 1)


def _recovery_action(gpu: Any) -> Any:
    """Return the driver's code for what would repair this GPU; 0 if it needs nothing."""
    (answer,) = nv.nvmlDeviceGetFieldValues(gpu, [nv.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION])
    if answer.nvmlReturn != nv.NVML_SUCCESS:
        raise nv.NVMLError(answer.nvmlReturn)
    return answer.value.uiVal


def _count_active_nvlinks(gpu: Any) -> int:
    active = 0
    for link in range(nv.NVML_NVLINK_MAX_LINKS):
        # The GPU has no such link.
        with suppress(nv.NVMLError_NotSupported, nv.NVMLError_InvalidArgument):
            if nv.nvmlDeviceGetNvLinkState(gpu, link) == nv.NVML_FEATURE_ENABLED:
                active += 1
    return active


def _fill_structure(query: Callable[..., Any], gpu: Any, structure: Any) -> Any:
    """Call a function of NVML that writes its answer into ``structure``, and return that."""
    query(gpu, byref(structure))
    return structure


def _read_fabric(gpu: Any) -> Any:
    return _fill_structure(nv.nvmlDeviceGetGpuFabricInfo, gpu, nv.c_nvmlGpuFabricInfo_t())


def _has_fabric_failed(gpu: Any) -> bool:
    """Return whether the GPU's registration with the NVLink fabric has ended with an error."""
    fabric = _read_fabric(gpu)
    is_complete = fabric.state == nv.NVML_GPU_FABRIC_STATE_COMPLETED  # else it has no status
    return is_complete and fabric.status not in (nv.NVML_SUCCESS, nv.NVML_ERROR_NOT_SUPPORTED)


# Where NVML has two versions of a call, this uses the one that older drivers know too.
# The calls for processes name their version: otherwise, a driver without them raises something
# other than NVMLError.
QUERIES: dict[str, Callable[[Any], Any]] = {
    "pci": pci_address,
    "uuid": nv.nvmlDeviceGetUUID,
    "name": nv.nvmlDeviceGetName,
    "recovery_action": _recovery_action,
    "busy_percent": lambda gpu: nv.nvmlDeviceGetUtilizationRates(gpu).gpu,
    "memory_percent": _memory_percent,
    "processes": lambda gpu: len(nv.nvmlDeviceGetComputeRunningProcesses_v3(gpu)),
    "temperature_c": lambda gpu: nv.nvmlDeviceGetTemperature(gpu, nv.NVML_TEMPERATURE_GPU),
    "temperature_margin_c": nv.nvmlDeviceGetMarginTemperature,
    "power_w": lambda gpu: round(nv.nvmlDeviceGetPowerUsage(gpu) / 1000),
    "slowdown_bits": nv.nvmlDeviceGetCurrentClocksThrottleReasons,
    "ecc_uncorrected": lambda gpu: nv.nvmlDeviceGetTotalEccErrors(
        gpu, nv.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nv.NVML_VOLATILE_ECC
    ),
    "sram_worn_out": lambda gpu: bool(
        _fill_structure(
            nv.nvmlDeviceGetSramEccErrorStatus, gpu, nv.c_nvmlEccSramErrorStatus_v1_t()
        ).bThresholdExceeded
    ),
    "remap_pending": lambda gpu: bool(nv.nvmlDeviceGetRemappedRows(gpu)[2]),
    "remap_failed": lambda gpu: bool(nv.nvmlDeviceGetRemappedRows(gpu)[3]),
    "retired_pages": lambda gpu: sum(
        len(nv.nvmlDeviceGetRetiredPages(gpu, cause)) for cause in RETIREMENT_CAUSES
    ),
    "retirement_pending": lambda gpu: bool(nv.nvmlDeviceGetRetiredPagesPendingStatus(gpu)),
    "pcie_lanes": nv.nvmlDeviceGetCurrPcieLinkWidth,
    "pcie_replays": nv.nvmlDeviceGetPcieReplayCounter,
    "nvlinks": _count_active_nvlinks,
    "mig": lambda gpu: nv.nvmlDeviceGetMigMode(gpu)[0] == nv.NVML_DEVICE_MIG_ENABLE,
    "exclusive": lambda gpu: nv.nvmlDeviceGetComputeMode(gpu) != nv.NVML_COMPUTEMODE_DEFAULT,
    "fabric_state": lambda gpu: _read_fabric(gpu).state,
    "fabric_failed": _has_fabric_failed,
}


class NvidiaGpuProbe:
    """Reads NVIDIA GPUs through NVML."""

    def __init__(self) -> None:
        self._is_open = False

    def __call__(self, release: bool) -> dict[str, Any]:
        """Read the driver and all GPUs, and return their values by kind of device and by device.

        A GPU's key is its index. There is only one driver, whose key is "".

        Opening NVML is slow, so it stays open unless ``release``. While it is open, a GPU cannot be
        reset.
        """
        try:
            if not self._is_open:
                nv.nvmlInit()
                self._is_open = True
            gpus = {str(index): _read_gpu(index) for index in range(nv.nvmlDeviceGetCount())}
            reading = {"driver": {"": {"gpus": len(gpus), "error": ""}}, "gpu": gpus}
        except nv.NVMLError as error:
            driver: dict[str, Any] = {"error": error_name(error)}
            if error.value == nv.NVML_ERROR_DRIVER_NOT_LOADED:
                driver["gpus"] = 0
            reading = {"driver": {"": driver}}
            release = True  # so that the next call opens NVML again
        if release and self._is_open:
            self._is_open = False
            with suppress(nv.NVMLError):
                nv.nvmlShutdown()
        return reading


read_gpus = NvidiaGpuProbe()


def _read_gpu(index: int) -> dict[str, Any]:
    """Return the values that this GPU reports. No model supports all of them."""
    try:
        gpu = nv.nvmlDeviceGetHandleByIndex(index)
    except nv.NVMLError as error:
        return {"error": error_name(error)}
    values = {}
    for name, query in QUERIES.items():
        try:
            values[name] = query(gpu)
        except nv.NVMLError as error:
            if error.value in GPU_LOST_ERRORS:
                values["error"] = error_name(error)
    return values


def read_memory() -> dict[str, Any]:
    """Return the memory of each GPU that reports it, by index. Raises NVMLError.

    Each has its ``uuid``, its ``total`` and ``used`` bytes, and the bytes of its ``processes``.
    """
    nv.nvmlInit()
    try:
        gpus = {}
        for index in range(nv.nvmlDeviceGetCount()):
            with suppress(nv.NVMLError):
                gpu = nv.nvmlDeviceGetHandleByIndex(index)
                memory = nv.nvmlDeviceGetMemoryInfo(gpu)
                uuid = nv.nvmlDeviceGetUUID(gpu)
                gpus[str(index)] = {
                    "uuid": uuid,
                    "total": memory.total,
                    "used": memory.used,
                    "processes": _read_process_memory(gpu),
                }
        return gpus
    finally:
        nv.nvmlShutdown()


def _read_process_memory(gpu: Any) -> dict[int, int]:
    """Return the bytes of each process, also of a desktop and of the clients of MPS.

    Under Windows, NVML knows no sizes.
    """
    bytes_by_pid: dict[int, int] = {}
    for query in (
        nv.nvmlDeviceGetComputeRunningProcesses_v3,
        nv.nvmlDeviceGetGraphicsRunningProcesses_v3,
        nv.nvmlDeviceGetMPSComputeRunningProcesses_v3,
    ):
        with suppress(nv.NVMLError):
            bytes_by_pid |= {process.pid: process.usedGpuMemory or 0 for process in query(gpu)}
    return bytes_by_pid


def error_name(error: Exception) -> str:
    return type(error).__name__.removeprefix("NVMLError_")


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
