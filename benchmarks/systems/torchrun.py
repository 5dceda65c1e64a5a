"""torchrun with c10d rendezvous and plenty of restarts."""

import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from systems.system import SCRIPTS, Job, Service, environment, free_port, program

# Without this, restarted ranks share the old store and may wait for addresses of dead ranks.
OWN_STORE = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
# On several nodes, the store outlives each of them, and a dead node is given up after 3 s instead of 15.
STORE = "import signal, torch.distributed as d; store = d.TCPStore('localhost', {port}, is_master=True); signal.pause()"
FAILOVER = "--rdzv-conf=is_host=0,keep_alive_interval=1,last_call_timeout=1,join_timeout=3600"


@dataclass(frozen=True)
class Torchrun:
    """``loses_nodes``: ranks run under two agents, a third one waits, and kills hit whole nodes. Otherwise one agent runs all ranks."""

    script: str = "plain.py"
    env: Mapping[str, str] = field(default_factory=dict)
    name: str = "torchrun"
    loses_nodes: bool = False

    @contextmanager
    def up(self, folder: Path) -> Iterator[Service]:
        """Nothing needs to run before a job."""
        yield self

    @contextmanager
    def submit(self, folder: Path, ranks: int) -> Iterator[Job]:
        port = free_port()
        env = environment() | OWN_STORE | {"BENCH_FOLDER": str(folder), **self.env}
        command = ["-P", "-m", "torch.distributed.run", "--rdzv-backend=c10d", f"--rdzv-endpoint=localhost:{port}", "--max-restarts=100"]
        command.append(f"--log-dir={folder}/logs")
        at = time.time()
        with ExitStack() as stack:
            output = stack.enter_context((folder / "output").open("w"))

            def add_agent(*options: str) -> None:
                stack.enter_context(program(*command, *options, str(SCRIPTS / self.script), env=env, output=output))

            if self.loses_nodes:
                stack.enter_context(program("-c", STORE.format(port=port), env=env, output=output))
                add_node = partial(add_agent, "--nnodes=2", f"--nproc-per-node={ranks // 2}", FAILOVER)
                add_node()
                add_node()
                yield Job(folder, ranks, at, repair=add_node)
            else:
                add_agent(f"--nproc-per-node={ranks}")
                yield Job(folder, ranks, at)
