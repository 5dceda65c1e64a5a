"""Finds the logs in a checkpoint's folder. They are never finished, so they say nothing about whether a save is."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from keepstep.file_formats import is_whole
from workers.files.checkpoint_rules import OwnCheckpoint
from workers.files.script_files import ScriptFiles

TAIL_BYTES = 1024
LOG_S = 3.0  # text that is still being written after this time is a log
REWRITTEN_LOG_S = 60.0  # the same for a file that has lost bytes, as in a save
_BINARY = re.compile(rb"[\x00-\x06]")


@dataclass(frozen=True)
class _Sample:
    facts: tuple[int, int]  # size and time
    tail: bytes | None  # None: its format is not that of a log
    counts_at: float


class LogFinder:
    """Finds the logs in a checkpoint's folder. They do not show whether a save is finished.

    A log has text or TensorBoard's events, stays open or gains lines, and loses no bytes."""

    def __init__(self, files: ScriptFiles, logs: Iterable[str]) -> None:
        self._files, self._logs = files, set(logs)
        self._samples: dict[str, _Sample] = {}

    def update(self, folder: OwnCheckpoint, open_files: Collection[str], now: float) -> tuple[str, ...]:
        """Return all logs so far, by what follows the folder's name. Raises OSError."""
        for file, facts in folder.all_files.items():
            old = self._samples.get(file) or _Sample((0, 0), b"", now + LOG_S)
            new, has_grown = old, False
            if facts != old.facts:
                tail = self._read_tail(folder.name + file, facts[0])
                is_appended = tail is not None and self._read_tail(folder.name + file, old.facts[0]) == old.tail
                has_grown = is_appended and facts[0] > old.facts[0] and b"\n" in (old.tail or b"")
                new = self._samples[file] = _Sample(facts, tail, old.counts_at if is_appended else now + REWRITTEN_LOG_S)
                if not is_appended:
                    self._logs.discard(file)
            if new.tail is not None and now >= new.counts_at and (has_grown or file in open_files):
                self._logs.add(file)
        return tuple(sorted(self._logs))

    def _read_tail(self, name: str, end: int) -> bytes | None:
        with self._files.open(name) as file:
            if is_whole(file, name) is not None:
                return None
            start = file.seek(max(0, end - TAIL_BYTES))
            tail = file.read(end - start)
        return tail if ".tfevents." in name or not _BINARY.search(tail) else None
