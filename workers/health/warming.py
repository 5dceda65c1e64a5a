"""The monitor's care for its node's warm launchers: it starts them while the machine is idle, ends them, and reports their memory."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from keepstep.frameworks.registry import FRAMEWORKS, WARMABLE
from keepstep.launcher.warm_rules import SHORT_MEMORY_PERCENT, to_end, to_start
from keepstep.snapshot.room import cgroup_percent
from workers.agent.warm_launchers import FAILURES, WarmLauncher, limit_runtimes
from workers.contract.health import Usage, WarmUsage
from workers.system.memory_limits import expire_warm_cgroups
from workers.system.processes import SHM
from workers.system.unix_users import of_other_users

_log = logging.getLogger(__name__)
RETRY_S = 600.0  # after a start that never got ready, or a launcher that we ended


class Warming:
    """``wanted``: the frameworks that the operator allows. ``latest``: what the last ``tend`` saw."""

    def __init__(self, folder: Path, wanted: Sequence[str]) -> None:
        self._folder, self._wanted = folder, wanted
        self._launchers = {name: WarmLauncher(folder, name) for name in WARMABLE}
        self._retry_at: dict[str, float] = {}
        self.latest: tuple[WarmUsage, ...] = ()

    def tend(self, usage: Usage) -> None:
        """Apply the rules once. May hang on a sick disk."""
        memory_percent = max(usage.memory_percent or 0.0, cgroup_percent())
        try:
            self._survey(memory_percent)
            limit_runtimes(self._folder, memory_percent)
            expire_warm_cgroups(memory_percent >= SHORT_MEMORY_PERCENT)
            if usage.cpu_percent is not None and usage.memory_percent is not None:
                self._start_next(usage.cpu_percent, memory_percent)
        except FAILURES as error:
            _log.warning("cannot tend the warm launchers: %s", error)

    def _survey(self, memory_percent: float) -> None:
        running = {}
        for name, launcher in self._launchers.items():
            launcher.register_node()
            if (process := launcher.process()) is not None:
                running[name] = process
        importing_s = {name: 0.0 if self._launchers[name].is_ready else time.time() - one.create_time() for name, one in running.items()}
        for name in to_end(self._wanted, importing_s, memory_percent):
            running.pop(name).kill()
            self._retry_at[name] = time.monotonic() + RETRY_S
        self.latest = tuple(WarmUsage(name, self._launchers[name].is_ready, one.memory_info().rss >> 20) for name, one in running.items())

    def _start_next(self, cpu_percent: float, memory_percent: float) -> None:
        now, ready = time.monotonic(), {one.framework: one.ready for one in self.latest}
        self._retry_at = {name: at for name, at in self._retry_at.items() if at > now and not ready.get(name)}
        possible = [name for name in self._wanted if name not in self._retry_at and find_spec(str(FRAMEWORKS[name].module))]
        possible = [name for name in possible if self._launchers[name].unusable is None]
        has_jobs = any(any(root.glob("job-*")) for root in (SHM, *of_other_users(SHM)))
        if (name := to_start(possible, ready, has_jobs, cpu_percent, memory_percent)) is not None:
            self._retry_at[name] = now + RETRY_S
            self._launchers[name].start()
