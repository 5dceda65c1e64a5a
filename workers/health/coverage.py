"""Says which faults a node's monitor cannot see, and why. Pure.

A *reading* has values by signal and subject. Its signal "probe" describes the monitor's own probes.
XIDs are NVIDIA's GPU errors. They come from the kernel log, or else from NVML's events.
"""

from __future__ import annotations

from workers.health.signals import ProbeReading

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
