"""Runs a script without a server, an agent or a fault. Its weights are what a job must end with."""

import json
import os
import re
import secrets
import shlex
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path

SCRIPTS = Path(__file__).parent / "scripts"
WITHOUT_GC = Path(__file__).parent / "without_gc"


def clean_environment() -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("KEEPSTEP_", "RAY_"))}
    return inherited | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}


def free_port() -> int:
    """Return a port below those that the kernel hands out, so that it stays free until its program has started."""
    while True:
        port = 20_000 + secrets.randbelow(10_000)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def find_weights(output: str) -> str:
    """Return the last digest that a script has printed."""
    digests = re.findall(r"^weights=(\w{64})", output, re.M)
    assert digests, output
    return str(digests[-1])


def _describe_nodes(count: int) -> list[dict[str, str]]:
    """Return the variables by which the ranks of any framework find each other, with one rank on each node."""
    if count == 1:
        return [{}]
    workers = [f"127.0.0.1:{free_port()}" for _ in range(count)]
    common = {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "WORLD_SIZE": str(count),
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "1",
        "JAX_COORDINATOR_ADDRESS": workers[0],
        "JAX_NUM_PROCESSES": str(count),
    }
    return [
        common
        | dict.fromkeys(("RANK", "NODE_RANK", "JAX_PROCESS_ID"), str(rank))
        | {"TF_CONFIG": json.dumps({"cluster": {"worker": workers}, "task": {"type": "worker", "index": rank}})}
        for rank in range(count)
    ]


@cache
def train_bare(command: str, ranks: int = 1, environment: Path = Path(sys.prefix), **variables: str) -> str:
    """Run ``python SCRIPT ...`` in a virtual environment, and return the digest of rank 0's weights."""
    _, script, *arguments = shlex.split(command)
    with tempfile.TemporaryDirectory(prefix="keepstep-test-") as folder, ExitStack() as cleanup:
        processes = []
        for rank, place in enumerate(_describe_nodes(ranks)):
            env = clean_environment() | place | variables | {"TMPDIR": folder, "PYTHONPATH": str(WITHOUT_GC)}
            log = cleanup.enter_context(open(f"{folder}/log-{rank}", "w"))
            process = subprocess.Popen([environment / "bin/python", SCRIPTS / script, *arguments], cwd=folder, env=env, stdout=log)
            cleanup.callback(process.wait)
            cleanup.callback(process.kill)
            processes.append(process)
        processes[0].wait()
        return find_weights(Path(folder, "log-0").read_text())
