"""Turns what probes read into the signals that rules test. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from workers.health.rules import HealthSignal

ProbeReading = dict[str, dict[str, dict[str, Any]]]  # signal: subject: values


def _values(numbers: str = "", texts: str = "", flags: str = "") -> dict[str, type]:
    return {
        name: kind
        for names, kind in ((numbers, float), (texts, str), (flags, bool))
        for name in names.split()
    }


SIGNALS = {
    "host": _values("cpu_percent cpu_steal_percent memory_percent stuck_seconds", "stuck_process"),
    "link": _values("up errors outages went_down errors_per_minute outages_per_minute", "kind"),
    "disk": _values("free_mb free_percent free_files", "use mount", "read_only"),
    "clock": _values("offset_seconds"),
    "driver": _values("gpus gpus_missing", "error"),
    "gpu": _values(
        "busy_percent memory_percent temperature_c temperature_margin_c power_w processes "
        "slowdown_bits recovery_action ecc_uncorrected ecc_uncorrected_per_minute retired_pages "
        "pcie_lanes pcie_lanes_missing pcie_replays pcie_replays_per_minute nvlinks "
        "nvlinks_missing fabric_state",
        "name uuid pci error",
        "hardware_slowdown sram_worn_out remap_pending remap_failed retirement_pending mig "
        "exclusive needs_no_recovery",
    ),
    "probe": _values("failures timeouts gpus_known", "name error events_error"),
    "xid": _values("code", "line", "known_gpu"),
    "kernel": _values(texts="line"),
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
}
# NVML's bits for slowdown, heat and power brake; idling and the power cap are normal.
HARDWARE_SLOWDOWN = 0x08 | 0x40 | 0x80
# Anchored, because users choose the process names in other lines. The comma proves that the code is
# complete.
_XID = re.compile(
    r"NVRM: Xid \((?:PCI:)?([0-9a-fA-F]{4}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2})[^)]*\): (\d{1,9}),"
)


def extract_signals(reading: ProbeReading, slots: Sequence[str]) -> list[HealthSignal]:
    """Return the signals in a reading. ``slots``: see ``gpu_slots``."""
    return [
        _gpu(subject, values, slots) if name == "gpu" else HealthSignal(name, subject, values)
        for name, subjects in reading.items()
        for subject, values in subjects.items()
    ]


def _gpu(index: str, values: dict[str, Any], slots: Sequence[str]) -> HealthSignal:
    slot = slots.index(values["pci"]) if values.get("pci") in slots else index
    slowed = (
        {"hardware_slowdown": bool(int(values["slowdown_bits"]) & HARDWARE_SLOWDOWN)}
        if "slowdown_bits" in values
        else {}
    )
    links = {"nvlinks_missing": 0} if values.get("mig") else {}  # MIG turns NVLink off
    return HealthSignal(
        "gpu",
        f"GPU {slot}",
        {"error": "", "needs_no_recovery": values.get("recovery_action") == 0}
        | values
        | slowed
        | links,
    )


def gpu_slots(known: Sequence[str], reading: ProbeReading) -> tuple[str, ...]:
    """Return the PCI address of each GPU, empty if it was never read.

    The others keep their numbers when a GPU disappears.
    """
    found = [values.get("pci", "") for values in reading.get("gpu", {}).values()]
    return tuple(found if set(found) - {"", *known} or len(found) > len(known) else known)


def name_gpu(pci: str, slots: Sequence[str]) -> str:
    return f"GPU {slots.index(pci)}" if pci in slots else f"GPU at {pci}"


def parse_log_signal(line: str, slots: Sequence[str]) -> HealthSignal:
    """Return the signal of a line of the kernel log."""
    xid = _XID.match(line)
    if xid is None:
        return HealthSignal("kernel", "", {"line": line})
    pci = xid[1].lower()
    may_be_ours = pci in slots or not slots or "" in slots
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
    rates = {
        f"{name}_per_minute": float(f"{max(0, rise) * 60 / max(seconds, 1e-3):.3g}")
        for name, rise in rises.items()
    }
    return replace(signal, values={**rates, **signal.values})


def with_shortfalls(
    signals: Sequence[HealthSignal], inventory: Mapping[str, float]
) -> tuple[list[HealthSignal], dict[str, float]]:
    """Add what each signal lacks compared with the inventory.

    Return the signals and the updated inventory.
    """
    most = dict(inventory)
    compared = []
    for signal in signals:
        values = dict(signal.values)
        for name in SHORTFALLS.keys() & values.keys():
            key = inventory_key(SHORTFALLS[name], signal.subject)
            most[key] = max(most.get(key, 0), values[name])
            values.setdefault(SHORTFALLS[name], most[key] - values[name])
        compared.append(replace(signal, values=values))
    return compared, most


def inventory_key(shortfall: str, subject: str) -> str:
    return f"{shortfall}/{subject}"
