"""What the server stores for a monitor, and hands to the next one. Pure."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Any

from workers.health.tracking import ConditionOnset, HealthState


@dataclass(frozen=True)
class MonitorState:
    """The state that a monitor passes to its successor.

    A recorded device has a state of its own, so that a drill neither hides nor erases a real fault.
    """

    real: HealthState = field(default_factory=HealthState)
    recorded: HealthState = field(default_factory=HealthState)
    recording: str = ""  # the id of the recording that plays
    playing_since: float = 0.0  # Unix seconds


def dump_monitor_state(monitor_state: MonitorState) -> str:
    """Return the state as JSON.

    It holds two health states: "real" for the node's devices, and "recorded" for a recording that a
    drill plays. Their dicts have tuples as keys, so they need encoding.
    """
    encoded = {
        "real": _encode_state(monitor_state.real),
        "recorded": _encode_state(monitor_state.recorded),
    }
    return json.dumps(vars(monitor_state) | encoded, sort_keys=True)


def load_monitor_state(text: str) -> MonitorState:
    """Return the state that ``dump_monitor_state`` has written as ``text``.

    Invalid text gives an empty state, because a monitor that starts over is better than none.
    """
    try:
        plain = json.loads(text)
        return MonitorState(
            _decode_state(plain["real"]),
            _decode_state(plain["recorded"]),
            plain["recording"],
            plain["playing_since"],
        )
    except (ValueError, KeyError, TypeError):
        return MonitorState()


def _encode_state(state: HealthState) -> dict[str, Any]:
    """Return the fields of a health state that the next monitor needs, in a form that JSON takes.

    JSON has no tuples as keys, so "onsets" and "events" become lists of (name, subject, value).
    """
    return {
        "boot_id": state.boot_id,
        "last_line": state.last_line,
        "from_nvml": state.from_nvml,
        "slots": state.slots,
        "inventory": state.inventory,
        "onsets": [(*key, asdict(onset)) for key, onset in sorted(state.onsets.items())],
        "events": [(*key, times) for key, times in sorted(state.events.items())],
    }


def _decode_state(plain: dict[str, Any]) -> HealthState:
    """Rebuild a health state from JSON, which has lists of (name, subject, value) for two dicts."""
    onsets = {(name, subject): ConditionOnset(**onset) for name, subject, onset in plain["onsets"]}
    events = {(name, subject): tuple(times) for name, subject, times in plain["events"]}
    return HealthState(
        plain["boot_id"],
        plain["last_line"],
        tuple(plain["slots"]),
        plain["inventory"],
        onsets,
        events,
        plain.get("from_nvml", {}),
    )
