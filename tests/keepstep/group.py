"""Starts real ranks as an agent would: shared memory, boards, environment, and a store that outlives the ranks."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from keepstep.frameworks.registry import find_strategy
from keepstep.protocol.status_page import StatusPage
from workers.system.network import ReservedPorts

PROGRAMS = Path(__file__).parent / "programs"
CLEAN_ENV = {key: value for key, value in os.environ.items() if not key.startswith("KEEPSTEP_")}
QUIET_ENV = {"OMP_NUM_THREADS": "1", "TF_CPP_MIN_LOG_LEVEL": "3", "CUDA_VISIBLE_DEVICES": ""}


def run_without_launcher(program: str, *args: str, cwd: Path) -> dict[str, str]:
    """Run the program without any launcher; its lines by step, see ``parse_output``."""
    done = subprocess.run(
        [sys.executable, str(PROGRAMS / program), *args],
        env=CLEAN_ENV | QUIET_ENV,
        cwd=cwd,
        capture_output=True,
        text=True,
        timeout=400,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return parse_output(done.stdout)


def parse_output(text: str) -> dict[str, str]:
    """First word of each line -> the rest: step=7 -> loss=..., weights=... -> random=..."""
    return {line.split()[0]: " ".join(line.split()[1:]) for line in text.splitlines() if "=" in line}


class Group:
    """The ranks of one node."""

    def __init__(self, shm: Path, world_size: int, **variables: str) -> None:
        self.shm, self.world_size, self.variables = shm, world_size, variables
        self.generation = -1
        self.processes: list[subprocess.Popen[str]] = []
        self._store: Any = None
        self._ports = ReservedPorts()

    def start(self, program: str, *args: str, restore: dict[str, Any] | None = None) -> None:
        self.generation += 1
        env = CLEAN_ENV | QUIET_ENV | {"TMPDIR": str(self.shm)} | self.variables
        peer_variables = find_strategy(env.get("KEEPSTEP_FRAMEWORK", "plain"), env.get("KEEPSTEP_STRATEGY")).peer_variables
        if peer_variables:
            master, *ports = self._ports.reserve(self.generation, "127.0.0.1", self.world_size + 1)
            env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(master)}
        elif self.world_size > 1:
            from torch.distributed import TCPStore

            self._store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
            env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(self._store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
            env |= {"TORCHELASTIC_RESTART_COUNT": str(self.generation)}
        self.processes = []
        for rank in range(self.world_size):
            places = {"RANK": rank, "WORLD_SIZE": self.world_size, "LOCAL_RANK": rank, "LOCAL_WORLD_SIZE": self.world_size}
            mine = {f"KEEPSTEP_{name}": str(value) for name, value in places.items()}
            if self.world_size > 1:
                mine |= {name: str(value) for name, value in places.items()}
            mine |= {
                "KEEPSTEP_SNAPSHOT_EVERY": "1",
                "KEEPSTEP_SHM": str(self.shm),
                "KEEPSTEP_GENERATION": str(self.generation),
                "KEEPSTEP_RESTORE": json.dumps(restore),
            }
            if peer_variables:
                mine |= peer_variables([f"127.0.0.1:{port}" for port in ports], rank, ())
            StatusPage.create(self.shm / f"board-{rank}", self.generation, 0)
            self.processes.append(
                subprocess.Popen(
                    [sys.executable, str(PROGRAMS / program), *args],
                    env=mine | env, cwd=self.shm, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                    start_new_session=True,  # or the rank would take pytest for the job's shell script
                )
            )  # fmt: skip

    def wait(self, expected: Sequence[int]) -> list[dict[str, str]]:
        """The lines of each rank; asserts the exit codes. A rank that outlives another's death is killed, as an agent would."""
        outputs = []
        for process, code in zip(self.processes, expected, strict=True):
            out, err = process.communicate(timeout=400)
            assert process.returncode == code, f"{process.returncode} instead of {code}: {err[-3000:]}"
            outputs.append(parse_output(out))
        return outputs

    def end(self) -> None:
        self._ports.free()
        for process in self.processes:
            if process.poll() is None:
                process.kill()
            process.communicate()
