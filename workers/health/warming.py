"""The monitor's care for its node's warm launchers: it starts them while the machine is idle, ends them, and reports their memory."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.launcher.warm_rules import SHORT_MEMORY_PERCENT, to_start
from keepstep.snapshot.room import cgroup_percent
from workers.agent.warm_inventory import trim_launchers
from workers.agent.warm_launchers import FAILURES, WarmLauncher, register_node
from workers.contract.health import Usage, WarmUsage
from workers.system.memory_limits import expire_warm_cgroups
from workers.system.processes import SHM
from workers.system.unix_users import of_other_users

_log = logging.getLogger(__name__)
RETRY_S = 600.0  # from an import of a framework to the next


class Warming:
    """Starts a node's warm launchers while it is idle, ends them, and reports their memory.

    ``wanted``: the frameworks that the operator allows. ``ahead``: import them before a job
    asks. ``latest``: what ``tend`` saw last."""

    def __init__(self, folder: Path, wanted: Sequence[str], ahead: bool = True) -> None:
        self._folder, self._wanted = folder, wanted
        self._launchers = {name: WarmLauncher(folder, name) for name in wanted if ahead}
        self._retry_at: dict[str, float] = {}
        self.latest: tuple[WarmUsage, ...] = ()

    def tend(self, usage: Usage, release_gpus: bool = False) -> None:
        """Apply the rules once. May hang on a sick disk.

        ``release_gpus``: end those with libraries. A library that has counted the GPUs keeps their files open, which prevents a reset."""
        memory_percent = max(usage.memory_percent or 0.0, cgroup_percent())
        try:
            register_node(self._folder)
            self.latest = trim_launchers(self._folder, self._wanted, memory_percent, release_gpus)
            expire_warm_cgroups(memory_percent >= SHORT_MEMORY_PERCENT)
            if self._launchers and usage.cpu_percent is not None and usage.memory_percent is not None:
                self._start_next(usage.cpu_percent, memory_percent)
        except FAILURES as error:
            _log.warning("cannot tend the warm launchers: %s", error)

    def _start_next(self, cpu_percent: float, memory_percent: float) -> None:
        now = time.monotonic()
        ready = {name: launcher.is_ready for name, launcher in self._launchers.items() if launcher.process() is not None}
        self._retry_at = {name: at for name, at in self._retry_at.items() if at > now}
        self._retry_at |= {name: now + RETRY_S for name in ready if not ready[name]}
        possible = [name for name in self._wanted if name not in self._retry_at and find_spec(str(FRAMEWORKS[name].module))]
        possible = [name for name in possible if self._launchers[name].unusable is None]
        has_jobs = any(any(root.glob("job-*")) for root in (SHM, *of_other_users(SHM)))
        if (name := to_start(possible, ready, has_jobs, cpu_percent, memory_percent)) is not None:
            self._retry_at[name] = now + RETRY_S
            self._launchers[name].start()
