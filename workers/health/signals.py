"""PURE: turns what probes read into the signals that rules test, and says what goes unseen.

A reading has values by signal and subject. Its signal "probe" describes the monitor's own probes.
``slots`` has the PCI address of each GPU, by its number. We name a GPU after its slot, so that it
keeps its name when another one disappears.

XIDs are NVIDIA's GPU errors. They come from the kernel log, or else from NVML's events.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from workers.health.rules import HealthSignal

ProbeReading = dict[str, dict[str, dict[str, Any]]]  # signal: subject: values


def _declare_values(numbers: str = "", texts: str = "", flags: str = "") -> dict[str, type]:
    """Return the type of each value of a signal. Each argument has names, separated by spaces."""
    return {
        name: kind
        for names, kind in ((numbers, float), (texts, str), (flags, bool))
        for name in names.split()
    }


SIGNALS = {
    "host": _declare_values(
        "cpu_percent cpu_steal_percent memory_percent stuck_seconds killed_seconds",
        "stuck_process killed_process",
    ),
    "link": _declare_values(
        "up errors outages went_down errors_per_minute outages_per_minute rate rate_missing", "kind"
    ),
    "disk": _declare_values("free_mb free_percent free_files", "use mount", "read_only"),
    "clock": _declare_values("offset_seconds"),
    "driver": _declare_values("gpus gpus_missing", "error"),
    "gpu": _declare_values(
        "busy_percent memory_percent temperature_c temperature_margin_c power_w processes "
        "slowdown_bits recovery_action ecc_uncorrected ecc_uncorrected_per_minute retired_pages "
        "pcie_lanes pcie_lanes_missing pcie_replays pcie_replays_per_minute nvlinks "
        "nvlinks_missing fabric_state",
        "name uuid pci error",
        "hardware_slowdown sram_worn_out remap_pending remap_failed retirement_pending mig "
        "exclusive needs_no_recovery fabric_failed",
    ),
    "probe": _declare_values("failures timeouts gpus_known", "name error events_error"),
    "check": _declare_values("exit_code", "line", "timed_out"),
    "xid": _declare_values("code", "line", "known_gpu"),
    "kernel": _declare_values(texts="line"),
}
EVENTS = ("xid", "kernel")  # these happen; all other signals are polled
# Probe: the signals that it reads.
PROBES = {"host": ("host", "link"), "disks": ("disk",), "gpus": ("driver", "gpu")}
COUNTERS = ("errors", "outages", "ecc_uncorrected", "pcie_replays")  # each gives <name>_per_minute
# A node is compared with the most that it ever had, because no constant fits all hardware.
SHORTFALLS = {
    "gpus": "gpus_missing",
    "nvlinks": "nvlinks_missing",
    "pcie_lanes": "pcie_lanes_missing",
    "up": "went_down",
    "rate": "rate_missing",
}
# NVML's bits for slowdown, heat and power brake; idling and the power cap are normal.
HARDWARE_SLOWDOWN = 0x08 | 0x40 | 0x80
# Anchored, because users choose the process names in other lines. The comma proves that the code is
# complete.
_XID = re.compile(
    r"NVRM: Xid \((?:PCI:)?([0-9a-fA-F]{4}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2})[^)]*\): (\d{1,9}),"
)


def extract_signals(reading: ProbeReading, slots: Sequence[str]) -> list[HealthSignal]:
    """Return one signal for each subject of a reading, such as a disk, a link or a GPU.

    ``reading`` has the values by the name of the signal, and then by subject.
    """
    return [
        _make_gpu_signal(subject, values, slots)
        if name == "gpu"
        else HealthSignal(name, subject, values)
        for name, subjects in reading.items()
        for subject, values in subjects.items()
    ]


def _make_gpu_signal(index: str, values: dict[str, Any], slots: Sequence[str]) -> HealthSignal:
    """Return a GPU's signal, named after its slot, with the values that follow from its reading."""
    # ``index`` is the GPU's position in this reading, which shifts when another GPU disappears. So
    # use it only if the GPU's PCI address is unknown.
    slot = slots.index(values["pci"]) if values.get("pci") in slots else index
    # Probes set ``error`` only if there is one. A ``recovery_action`` of 0 means that the driver
    # asks for no reset or reboot.
    all_values = {"error": "", "needs_no_recovery": values.get("recovery_action") == 0} | values
    if "slowdown_bits" in values:
        all_values["hardware_slowdown"] = bool(int(values["slowdown_bits"]) & HARDWARE_SLOWDOWN)
    if values.get("mig"):  # MIG turns NVLink off
        all_values["nvlinks_missing"] = 0
    return HealthSignal("gpu", f"GPU {slot}", all_values)


def gpu_slots(known: Sequence[str], reading: ProbeReading) -> tuple[str, ...]:
    """Return the PCI address of each GPU by its number; "" if the address was never read.

    We keep the ``known`` slots unless a new GPU appears. So when a GPU disappears, the others keep
    their numbers.
    """
    addresses = [values.get("pci", "") for values in reading.get("gpu", {}).values()]
    new_addresses = set(addresses) - {"", *known}
    if new_addresses or len(addresses) > len(known):
        return tuple(addresses)
    return tuple(known)


def name_gpu(pci: str, slots: Sequence[str]) -> str:
    return f"GPU {slots.index(pci)}" if pci in slots else f"GPU at {pci}"


def parse_log_signal(line: str, slots: Sequence[str]) -> HealthSignal:
    """Return the signal of a line of the kernel log."""
    xid = _XID.match(line)
    if xid is None:
        return HealthSignal("kernel", "", {"line": line})
    pci = xid[1].lower()
    # A container sees the XIDs of all GPUs of its machine, not only those of its own.
    knows_all_gpus = bool(slots) and "" not in slots
    may_be_ours = pci in slots or not knows_all_gpus
    return HealthSignal(
        "xid", name_gpu(pci, slots), {"code": int(xid[2]), "line": line, "known_gpu": may_be_ours}
    )


def with_rates(signal: HealthSignal, before: HealthSignal, seconds: float) -> HealthSignal:
    """Add how fast the signal's counters rose since ``before``.

    A counter that was reset did not rise.
    """
    rises = {
        name: signal.values[name] - before.values[name]
        for name in COUNTERS
        if name in signal.values and name in before.values
    }
    rates = {}
    for name, rise in rises.items():
        per_minute = max(0, rise) * 60 / max(seconds, 1e-3)
        rates[f"{name}_per_minute"] = float(f"{per_minute:.3g}")  # three significant digits
    return replace(signal, values={**rates, **signal.values})


def with_shortfalls(
    signals: Sequence[HealthSignal], inventory: Mapping[str, float]
) -> tuple[list[HealthSignal], dict[str, float]]:
    """Add to each signal how many GPUs, links or lanes it lacks.

    ``inventory`` has the highest count that the node has ever shown of each. Return the signals and
    the updated inventory.
    """
    highest_counts = dict(inventory)
    compared = []
    for signal in signals:
        values = dict(signal.values)
        # ``SHORTFALLS`` maps a count to the name of its shortfall, such as "gpus" to
        # "gpus_missing".
        for name in SHORTFALLS.keys() & values.keys():
            key = inventory_key(SHORTFALLS[name], signal.subject)
            highest_counts[key] = max(highest_counts.get(key, 0), values[name])
            # Keep a shortfall that is set already, such as the 0 of a GPU whose NVLinks are turned
            # off by MIG.
            values.setdefault(SHORTFALLS[name], highest_counts[key] - values[name])
        compared.append(replace(signal, values=values))
    return compared, highest_counts


def inventory_key(shortfall: str, subject: str) -> str:
    return f"{shortfall}/{subject}"


WATCHED_BY = {"host": "CPU, memory and network links", "disks": "disks", "gpus": "GPUs"}  # by probe


def list_unavailable_checks(reading: ProbeReading, has_torch: bool) -> tuple[str, ...]:
    """Return "what: why" for each check that cannot work.

    ``reading``: the newest values of each signal.
    """
    probes = {probe["name"]: probe for probe in reading.get("probe", {}).values()}
    kernel_log = probes.get("kernel", {})
    reasons = {
        what: probes[name]["error"]
        for name, what in WATCHED_BY.items()
        if probes.get(name, {}).get("failures")
    }
    driver_error = _driver_error(reading)
    if driver_error:
        reasons["GPUs"] = f"NVML error {driver_error}"
    if kernel_log.get("error"):
        unreadable = f"cannot read /dev/kmsg ({kernel_log['error']})"
        # On a node with NVIDIA GPUs, NVML's events stand in for the log. Only then is there the key
        # ``events_error``, which is empty if the events work. If they fail too, ``gpus_known`` is
        # the number of GPUs whose XIDs go unseen.
        if kernel_log["gpus_known"]:
            reasons["XIDs"] = (
                f"{unreadable}, and NVML sends no events ({kernel_log['events_error']})"
            )
        elif "events_error" in kernel_log:
            reasons["XIDs while the server is down, or the idle node has a fault"] = (
                f"{unreadable}, and NVML keeps no history"
            )
        if "events_error" in kernel_log:
            reasons["NVSwitch faults, and the details of XIDs"] = unreadable
        reasons["disk errors and kernel stalls"] = unreadable
    if reading.get("link") == {}:  # the probe has answered, but found none
        reasons["network links"] = "/sys shows no network card"
    if reading.get("gpu") and not has_torch:
        reasons["GPU results and all-reduce"] = "PyTorch is not installed"
    return tuple(f"{what}: {why}" for what, why in reasons.items())


def misses_gpu_faults(reading: ProbeReading) -> bool:
    """Return whether the monitor cannot read the GPUs, or has no source of XIDs for them."""
    probes = reading.get("probe", {}).values()
    if _driver_error(reading):
        return True
    # Two failures hide GPU faults: that of the probe "gpus", which reads the GPUs, and that of the
    # kernel log's probe if NVML's events fail too. Only then does the latter set ``gpus_known``,
    # the number of GPUs whose XIDs go unseen.
    failing_probes = [probe for probe in probes if probe.get("error")]
    return any(probe["name"] == "gpus" or probe.get("gpus_known") for probe in failing_probes)


def _driver_error(reading: ProbeReading) -> str:
    return str(reading.get("driver", {}).get("", {}).get("error", ""))
