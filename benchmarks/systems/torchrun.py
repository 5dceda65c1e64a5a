"""torchrun with one agent for all ranks, c10d rendezvous and plenty of restarts."""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from systems.system import SCRIPTS, Job, Service, environment, free_port, program

# Without this, restarted ranks share the old store and may wait for addresses of dead ranks.
OWN_STORE = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


@dataclass(frozen=True)
class Torchrun:
    script: str = "plain.py"
    env: Mapping[str, str] = field(default_factory=dict)
    name: str = "torchrun"

    @contextmanager
    def up(self, folder: Path) -> Iterator[Service]:
        """Nothing needs to run before a job."""
        yield self

    @contextmanager
    def submit(self, folder: Path, ranks: int) -> Iterator[Job]:
        command = ["-P", "-m", "torch.distributed.run", "--rdzv-backend=c10d", f"--rdzv-endpoint=localhost:{free_port()}"]
        command += [f"--nproc-per-node={ranks}", "--max-restarts=100", f"--log-dir={folder}/logs", str(SCRIPTS / self.script)]
        at = time.time()
        with (
            (folder / "output").open("w") as output,
            program(*command, env=environment() | OWN_STORE | {"BENCH_FOLDER": str(folder), **self.env}, output=output),
        ):
            yield Job(folder, ranks, at)
