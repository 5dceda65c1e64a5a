"""What the server stores for a monitor, and hands to the next one. Pure."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Any

from workers.health.tracking import Onset, State


@dataclass(frozen=True)
class Memory:
    """A recorded device has a state of its own, so that a drill neither hides nor erases a real fault."""

    real: State = field(default_factory=State)
    recorded: State = field(default_factory=State)
    recording: str = ""  # the id of the recording that plays
    playing_since: float = 0.0  # Unix seconds


def dump(memory: Memory) -> str:
    return json.dumps(vars(memory) | {"real": _plain(memory.real), "recorded": _plain(memory.recorded)}, sort_keys=True)


def load(text: str) -> Memory:
    """Return what ``dump`` wrote. Other text gives an empty memory: a monitor that starts over is better than none."""
    try:
        plain = json.loads(text)
        return Memory(_state(plain["real"]), _state(plain["recorded"]), plain["recording"], plain["playing_since"])
    except (ValueError, KeyError, TypeError):
        return Memory()


def _plain(state: State) -> dict[str, Any]:
    return {
        "boot_id": state.boot_id,
        "last_line": state.last_line,
        "from_nvml": state.from_nvml,
        "slots": state.slots,
        "inventory": state.inventory,
        "onsets": [(*key, asdict(found)) for key, found in sorted(state.onsets.items())],
        "events": [(*key, times) for key, times in sorted(state.events.items())],
    }


def _state(plain: dict[str, Any]) -> State:
    onsets = {(name, subject): Onset(**found) for name, subject, found in plain["onsets"]}
    events = {(name, subject): tuple(times) for name, subject, times in plain["events"]}
    return State(
        plain["boot_id"], plain["last_line"], tuple(plain["slots"]), plain["inventory"], onsets, events, plain.get("from_nvml", {})
    )
