"""Saves the Trainer's log history, one line of JSON for each entry.

Each snapshot encodes its texts again, but only copies its arrays. An array that grows needs a new
layout, though. So recent entries are a text, and older ones move into an array, a block at a time.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

BLOCK_ENTRIES = 500


class LogHistoryEncoder:
    """Encodes a history that only grows, and each of its entries only once."""

    def __init__(self) -> None:
        self._older = np.zeros(0, np.uint8)
        self._older_count = 0
        self._recent_lines: list[str] = []

    def encode(self, entries: Sequence[Any]) -> dict[str, Any]:
        """Return ``history``, a text, and for a long one also ``older_history``, a uint8 vector."""
        new_entries = entries[self._older_count + len(self._recent_lines) :]
        self._recent_lines += [f"{json.dumps(entry, default=str)}\n" for entry in new_entries]
        # Verification compares arrays, and a repeated step logs other times. So the newest block
        # always stays in the text.
        moved_count = (len(self._recent_lines) // BLOCK_ENTRIES - 1) * BLOCK_ENTRIES
        if moved_count > 0:
            moved = "".join(self._recent_lines[:moved_count]).encode()
            self._older = np.concatenate([self._older, np.frombuffer(moved, np.uint8)])
            self._older_count += moved_count
            del self._recent_lines[:moved_count]
        state: dict[str, Any] = {"history": "".join(self._recent_lines)}
        if self._older_count:
            state["older_history"] = self._older
        return state


def decode_log_history(saved: Mapping[str, Any]) -> list[Any]:
    """Return the entries from a result of ``LogHistoryEncoder.encode``."""
    older = saved["older_history"].tobytes().decode() if "older_history" in saved else ""
    text = older + saved["history"]
    return [json.loads(line) for line in text.splitlines()]
