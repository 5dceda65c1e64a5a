"""Finds the last reports of groups that ended during a shutdown of their cluster, while no server could hear them."""

from __future__ import annotations

from concurrent.futures import Future
from contextlib import suppress

from orchestrator.loop.stopwatch import Key
from workers.checkpoint.outcome import read_last_report
from workers.contract.messages import GroupReport
from workers.system.background import Calls


class LastReports:
    """Finds the last reports of groups that ended during a shutdown.

    Reads in threads, because the control loop must not wait for storage."""

    def __init__(self) -> None:
        self._calls = Calls(8)
        self._reads: dict[Key, Future[GroupReport | None]] = {}

    def find(self, folders: dict[Key, str]) -> dict[Key, GroupReport]:
        """Return the reports that were read so far. ``folders``: the URL of each group's job. The reports still need validation."""
        reads = {key: read for key, read in self._reads.items() if key in folders and not (read.done() and read.exception())}
        for key in folders.keys() - reads.keys():
            with suppress(TimeoutError):  # the next pass has room
                reads[key] = self._calls.begin(read_last_report, folders[key], *key)
        self._reads = reads
        return {key: report for key, read in reads.items() if read.done() and not read.exception() and (report := read.result())}
