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
    """Return the state as JSON."""
    encoded = {
        "real": _encode_state(monitor_state.real),
        "recorded": _encode_state(monitor_state.recorded),
    }
    return json.dumps(vars(monitor_state) | encoded, sort_keys=True)


def load_monitor_state(text: str) -> MonitorState:
    """Return what ``dump_monitor_state`` wrote.

    Other text gives an empty memory: a monitor that starts over is better than none.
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
