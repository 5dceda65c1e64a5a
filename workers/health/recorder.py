"""Records this machine as a device file that any node can play back."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

from workers.health import signals
from workers.health.probes.devices import RealDevice
from workers.health.recording import WHOLE_NODE, make_merge_patch
from workers.health.rules import HealthConfig, passes_all_tests
from workers.health.tracking import KernelLogLine


def record_device(config: HealthConfig, seconds: float) -> Iterator[dict[str, Any]]:
    """Yield a frame for each poll that finds a change.

    Polls at least until every probe has had its chance.
    """
    before: dict[str, Any] = {"hanging_probes": []}
    began = time.monotonic()
    at = 0.0
    with closing(RealDevice(config.probe_timeout_seconds)) as device:
        while True:
            poll = device.poll(time.time())
            lines = [line for line in poll.lines or () if _matters(line, config)]
            yield from ({"at": round(at - line.age_s, 1), "kernel": [line.text]} for line in lines)
            now = before | _as_frame(device.latest)
            changes = make_merge_patch(before, now)
            if changes:
                yield {"at": round(at, 1), **changes}
            if at >= seconds and device.complete:
                return
            time.sleep(min(config.poll_seconds, max(0.1, seconds - at)))
            before, at = now, time.monotonic() - began


def _as_frame(reading: signals.ProbeReading) -> dict[str, Any]:
    frame: dict[str, Any] = {
        name: one[""] if name in WHOLE_NODE else one
        for name, one in reading.items()
        if name != "probe"
    }
    if "gpu" in frame:
        frame["gpu"] = {int(index): values for index, values in frame["gpu"].items()}
    return frame | {
        "hanging_probes": [
            probe["name"] for probe in reading["probe"].values() if probe.get("timeouts")
        ]
    }


def _matters(line: KernelLogLine, config: HealthConfig) -> bool:
    """Keep only lines that a rule reads. The rest of the log may be private."""
    signal = signals.parse_log_signal(line.text, ())
    return any(
        rule.signal == signal.name and passes_all_tests(signal, rule.when)
        for rule in config.rules.values()
    )
