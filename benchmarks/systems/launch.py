"""`keepstep launch` with one node."""

import time
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from dataclasses import dataclass
from pathlib import Path

from systems.system import SCRIPTS, Job, Service, environment, program


@dataclass(frozen=True)
class Launch:
    script: str = "four_lines.py"
    name: str = "keepstep launch"

    @contextmanager
    def up(self, folder: Path) -> Iterator[Service]:
        """Nothing needs to run before a job."""
        yield self

    @contextmanager
    def submit(self, folder: Path, ranks: int) -> Iterator[Job]:
        command = ["-P", "-m", "api.cli.launch", "--set=checkpoint.every_steps=500", "--set=checkpoint.snapshot_every_steps=1"]
        command += ["--set=restart.max_infrastructure=100", f"--nproc-per-node={ranks}", str(SCRIPTS / self.script)]
        at = time.time()
        with (
            (folder / "output").open("w") as output,
            chdir(folder),
            program(*command, env=environment() | {"BENCH_FOLDER": str(folder)}, output=output),
        ):
            yield Job(folder, ranks, at)
