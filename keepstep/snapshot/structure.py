"""Finds how parts have changed since ``run.restore``, and the warnings about it. PURE."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

CHANGED = (
    "The state has changed since run.restore: {found}. A restart from step {step} or later will fail unless the script makes the same "
    "changes before run.restore. After keepstep.start(), `run.steps` tells which step will be restored"
)


def differences(before: Mapping[str, Mapping[str, Any]], now: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Describe each part that gained, lost or resized items. A size of None means not known yet."""
    found = []
    for part, new in now.items():
        old = before.get(part, {})
        resized = [key for key in new if key in old and old[key] is not None and old[key] != new[key]]
        for verb, keys in (("gained", [k for k in new if k not in old]), ("lost", [k for k in old if k not in new]), ("resized", resized)):
            if keys:
                found.append(f"{part} {verb} {_some(keys)}")
    return found


def _some(keys: Sequence[str]) -> str:
    return keys[0] if len(keys) == 1 else f"{keys[0]} and {len(keys) - 1} more"
