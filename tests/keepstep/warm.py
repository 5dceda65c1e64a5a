"""Ranks that a real launcher forks, so that a generation takes a fraction of a second; otherwise as group.Group."""

import json
import os
import socket
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch.distributed import TCPStore

from keepstep.frameworks.registry import find_strategy
from keepstep.launcher.launcher import launcher_arguments
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    Exited,
    Kill,
    LauncherConfig,
    LauncherReport,
    Ready,
    StartRank,
    decode_message,
    encode_message,
)
from keepstep.protocol.status_page import StatusPage
from tests.keepstep.group import CLEAN_ENV, PROGRAMS, QUIET_ENV, parse_output
from workers.preparation.runtime import NODE_RUNTIME
from workers.system.network import ReservedPorts


class WarmLauncher:
    """A launcher for all programs that take their arguments from ``sys.argv`` or the variable ARGS."""

    def __init__(self, home: Path, script: str = "chosen.py", framework: str = "pytorch", **variables: str) -> None:
        """``variables``: of the launcher, and so of all ranks."""
        self.home, self.framework = home, framework
        self._ports = ReservedPorts()
        self.link, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.link.settimeout(400)  # only a guard against hangs; some programs run a dozen trainings
        config = home / "launcher.json"
        command = ["python", str(PROGRAMS / script)]
        config.write_bytes(encode_message(LauncherConfig(framework, command, str(home), str(home))))
        arguments = NODE_RUNTIME.command(*launcher_arguments(theirs.fileno(), config))
        self.tmp = tempfile.TemporaryDirectory(prefix="keepstep-test-")  # a short path, for sockets
        env = CLEAN_ENV | QUIET_ENV | {"TMPDIR": self.tmp.name} | variables
        self.process = subprocess.Popen(arguments, pass_fds=[theirs.fileno()], cwd=home, env=env, start_new_session=True)
        theirs.close()
        assert decode_message(self.link.recv(MESSAGE_BYTES), Ready).problem is None
        self.generation = -1
        self._store: Any = None

    def run(
        self, shm: Path | None, world_size: int, command: str, expected: Sequence[int], restore: Any = None, **variables: str
    ) -> list[dict[str, str]]:
        """Start the ranks of ``command`` (a program's name and its arguments), wait for all, and give each one's lines; asserts the exit
        codes. A rank that outlives another's death is killed, as an agent would. ``shm`` None: no snapshots."""
        self.generation += 1
        program, _, args = command.partition(" ")
        self._store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        for rank in range(world_size):
            place = {"RANK": rank, "WORLD_SIZE": world_size, "LOCAL_RANK": rank, "LOCAL_WORLD_SIZE": world_size}
            env = {name: str(value) for name, value in place.items()}
            env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(self._store.port), "TORCHELASTIC_USE_AGENT_STORE": "True", "ARGS": args}
            env |= {"TORCHELASTIC_RESTART_COUNT": str(self.generation), "PROGRAM": str(PROGRAMS / program)}
            if shm is not None:
                env |= {f"KEEPSTEP_{name}": str(value) for name, value in place.items()}
                env |= {"KEEPSTEP_SNAPSHOT_EVERY": "1", "KEEPSTEP_SHM": str(shm), "KEEPSTEP_GENERATION": str(self.generation)}
                env |= {"KEEPSTEP_RESTORE": json.dumps(restore)}
                StatusPage.create(shm / f"board-{rank}", self.generation, 0)
            if peer_variables := find_strategy(self.framework, variables.get("KEEPSTEP_STRATEGY")).peer_variables:
                master, *ports = self._ports.reserve(self.generation, "127.0.0.1", world_size + 1)
                env |= {"MASTER_PORT": str(master)} | peer_variables([f"127.0.0.1:{port}" for port in ports], rank, ())
            self._fork(rank, env | variables)
        codes: dict[int, int] = {}
        while len(codes) < world_size:
            message = decode_message(self.link.recv(MESSAGE_BYTES), LauncherReport)
            if isinstance(message, Exited):
                codes[message.rank] = message.code
                if message.code < 0 and len(codes) < world_size and expected[message.rank] < 0:
                    self.link.send(encode_message(Kill(self.generation)))
        texts = [self.text(rank) for rank in range(world_size)]
        assert [codes[rank] for rank in range(world_size)] == list(expected), "\n".join(text[-3000:] for text in texts)
        return [parse_output(text) for text in texts]

    def alone(self, command: str, cwd: Path, **variables: str) -> dict[str, str]:
        """Run ``command`` outside of a job, and return its lines. It must succeed."""
        return self.run(None, 1, command, [0], CWD=str(cwd), **variables)[0]

    def _fork(self, rank: int, env: dict[str, str]) -> None:
        self._log(rank).unlink(missing_ok=True)
        log = os.open(self._log(rank), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        order = StartRank(rank, self.generation, env)
        socket.send_fds(self.link, [encode_message(order)], [log])
        os.close(log)

    def text(self, rank: int) -> str:
        """All that a rank of the last run printed."""
        return self._log(rank).read_text()

    def _log(self, rank: int) -> Path:
        return self.home / f"log-{rank}"

    def close(self) -> None:
        self._ports.free()
        self.link.shutdown(socket.SHUT_RDWR)  # a forked data loader of another test may hold a copy
        self.link.close()
        self.process.wait(20)
        self.tmp.cleanup()
