"""Says which faults a node's monitor cannot see, and why. Pure."""

from __future__ import annotations

from workers.health.signals import ProbeReading

WATCHED_BY = {"host": "CPU, memory and network links", "disks": "disks", "gpus": "GPUs"}  # by probe


def list_unavailable_checks(reading: ProbeReading, has_torch: bool) -> tuple[str, ...]:
    """Return "what: why" for each check that cannot work.

    ``reading``: the newest values of each signal.
    """
    probes = {probe["name"]: probe for probe in reading.get("probe", {}).values()}
    log = probes.get("kernel", {})
    found = {
        what: probes[name]["error"]
        for name, what in WATCHED_BY.items()
        if probes.get(name, {}).get("failures")
    }
    error = _driver_error(reading)
    if error:
        found["GPUs"] = f"NVML error {error}"
    if log.get("error"):
        unreadable = f"cannot read /dev/kmsg ({log['error']})"
        if log["gpus_known"]:
            found["XIDs"] = f"{unreadable}, and NVML sends no events ({log['events_error']})"
        elif "events_error" in log:
            found["XIDs while the server is down, or the idle node has a fault"] = (
                f"{unreadable}, and NVML keeps no history"
            )
        if "events_error" in log:
            found["NVSwitch faults, and the details of XIDs"] = unreadable
        found["disk errors and kernel stalls"] = unreadable
    if reading.get("link") == {}:
        found["network links"] = "/sys shows no network card"
    if reading.get("gpu") and not has_torch:
        found["GPU results and all-reduce"] = "PyTorch is not installed"
    return tuple(f"{what}: {why}" for what, why in found.items())


def misses_gpu_faults(reading: ProbeReading) -> bool:
    """Return whether the monitor cannot read the GPUs, or has no source of XIDs for them."""
    probes = reading.get("probe", {}).values()
    return bool(_driver_error(reading)) or any(
        one.get("error") and (one["name"] == "gpus" or one.get("gpus_known")) for one in probes
    )


def _driver_error(reading: ProbeReading) -> str:
    return str(reading.get("driver", {}).get("", {}).get("error", ""))
