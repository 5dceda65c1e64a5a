"""The ranks of one node under their real launcher, without Ray. They start from a script and are watched as an agent would."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from keepstep.protocol.report import Source
from orchestrator.jobs.service.submission import new_job_id
from tests.workers.make import spec
from workers.agent.node_context import NodeContext
from workers.agent.ranks.job_environment import JobEnvironment
from workers.agent.ranks.launcher_client import LauncherClient
from workers.agent.ranks.processes import open_ranks
from workers.contract.agent_messages import LaunchOrder, RestoreOrder
from workers.contract.messages import RankReport
from workers.contract.secrets import Secrets
from workers.preparation.runtime import NODE_RUNTIME, PreparedRuntime
from workers.system.network import LOOPBACK
from workers.system.processes import clean_up_group, make_folders, node_mark, temporary_folder

NO_SECRETS = Secrets()


class LocalRanks:
    """``work`` is the ranks' working directory."""

    def __init__(self, home: Path, script: str, ranks: int, secrets: Secrets = NO_SECRETS, **changes: Any) -> None:
        self.shm, self.work = home / "shm", home / "work"
        for folder in (self.shm, self.work):
            folder.mkdir(exist_ok=True)
        (self.work / "case.py").write_text(script)
        fields = {"framework": "plain", "strategy": None, "command": ("python", "case.py"), "job_id": new_job_id()}
        made = spec(nodes=1, processes_per_node=ranks, storage_url=str(home / "storage"), **fields | changes)
        place = node_mark(made.key, 0, "tests")
        make_folders(place)
        self.logs = home / "logs"
        self.context = NodeContext(made, 0, place, self.shm, temporary_folder(place), self.logs, lambda: None)
        environment = JobEnvironment(self.context, LOOPBACK)
        environment.use_secrets(secrets)
        self.launcher = LauncherClient(self.context, environment)
        self.ranks = open_ranks(self.context, environment, self.launcher)

    def close(self) -> None:
        self.context.storage.close()
        self.launcher.close()
        self.ranks.close()

    async def until[Seen](self, look: Callable[[], Seen]) -> Seen:
        """Return the first true result. Reads status pages and processes the same way as the agent."""
        async with asyncio.timeout(120):
            while True:
                with contextlib.suppress(OSError, ValueError):
                    self.ranks.read_status_pages()
                if found := look():
                    return found
                await asyncio.sleep(0.02)

    async def all_ended(self) -> tuple[RankReport, ...]:
        """Once storage has their output too."""
        reports = await self.until(lambda: () if self.ranks.living else self.ranks.reports())
        await asyncio.to_thread(self.ranks.settle)
        return reports

    def cgroup(self, rank: int) -> Path | None:
        """Whose counters are watched for a rank."""
        watch = self.ranks._ranks[rank].liveness.memory
        return watch.folder if watch is not None else None

    def log(self, rank: int) -> str:
        path = self.logs / f"logs/a1/g0/rank-{rank}.log"
        return path.read_text() if path.exists() else ""


@contextlib.asynccontextmanager
async def ranked(
    home: Path, script: str, ranks: int = 1, runtime: PreparedRuntime = NODE_RUNTIME, **changes: Any
) -> AsyncIterator[LocalRanks]:
    """Launch ``script`` as real ranks of one node, and yield that node. Clean up all its processes at the end."""
    one = LocalRanks(home, script, ranks, **changes)
    try:
        one.launcher.start(runtime, one.work)
        await one.until(lambda: one.launcher.ready)
        peers = tuple(f"127.0.0.1:{port}" for port in one.ranks.peer_ports.reserve(0, "127.0.0.1", ranks))
        one.ranks.launch(LaunchOrder(0, RestoreOrder(Source.NONE, 0), 1, "127.0.0.1", 1, False, peers=peers), None)
        await one.until(lambda: all(report.pid is not None for report in one.ranks.reports()) and len(one.ranks.reports()) == ranks)
        yield one
    finally:
        one.close()
        clean_up_group(one.context.spec.key)
