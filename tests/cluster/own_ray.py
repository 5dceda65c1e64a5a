"""A head and workers of an operator's own Ray on this machine, each with mounts of its own."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.cluster.conftest import KEEPSTEP

RAY = {"RAY_USE_TLS": "1", "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "0" * 64}
RAY |= {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}  # or Ray replaces 127.0.0.1 with the address of a network card


@contextmanager
def machine(folder: Path, *words: str) -> Iterator[int]:
    command = ["unshare", "--mount", KEEPSTEP, *words, "--temp-dir", str(folder), "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | RAY) as process:
        try:
            assert process.stdout.readline()
            yield process.pid
        finally:
            process.terminate()
