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

    A frame has its time, and either the changed values or one line of the kernel log. Polls for
    ``seconds``, and at least until every probe has had its chance.
    """
    previous_values: dict[str, Any] = {"hanging_probes": []}
    began = time.monotonic()
    elapsed_s = 0.0
    with closing(RealDevice(config.probe_timeout_seconds)) as device:
        while True:
            poll = device.poll(time.time())
            lines = [line for line in poll.lines or () if _is_read_by_a_rule(line, config)]
            # A kernel line is dated to when it was logged, not to this poll.
            yield from (
                {"at": round(elapsed_s - line.age_s, 1), "kernel": [line.text]} for line in lines
            )
            values = previous_values | _as_frame(device.latest)
            changes = make_merge_patch(previous_values, values)
            if changes:
                yield {"at": round(elapsed_s, 1), **changes}
            if elapsed_s >= seconds and device.is_complete:
                return
            time.sleep(min(config.poll_seconds, max(0.1, seconds - elapsed_s)))
            previous_values = values
            elapsed_s = time.monotonic() - began


def _as_frame(reading: signals.ProbeReading) -> dict[str, Any]:
    """Return a reading in the form that a recording's file has.

    A reading is {signal: {subject: values}}, where a subject is a GPU, for example. A signal of the
    whole node has only the subject "", so the frame omits that level. The signal "probe" describes
    the probes themselves, and the frame only names those that have timed out.
    """
    frame: dict[str, Any] = {
        name: subjects[""] if name in WHOLE_NODE else subjects
        for name, subjects in reading.items()
        if name != "probe"
    }
    if "gpu" in frame:
        frame["gpu"] = {int(index): values for index, values in frame["gpu"].items()}
    return frame | {
        "hanging_probes": [
            probe["name"] for probe in reading["probe"].values() if probe.get("timeouts")
        ]
    }


def _is_read_by_a_rule(line: KernelLogLine, config: HealthConfig) -> bool:
    """Return whether a rule reacts to this line. We record no other, as it may be private."""
    signal = signals.parse_log_signal(line.text, slots=())
    return any(
        rule.signal == signal.name and passes_all_tests(signal, rule.when)
        for rule in config.rules.values()
    )
