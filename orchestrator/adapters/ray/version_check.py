"""Finds out whether a cluster runs our versions of Ray and Python.

A process can connect only once, so a new one does it.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys

from orchestrator.adapters.ray.session import connect
from orchestrator.errors import Unavailable

LIMIT_S = 60.0
_VERSIONS = re.compile(r"Ray: (\S+)\s+Python: (\S+)")  # in Ray's error: the cluster's, then ours


def find_version_mismatch(address: str) -> str | None:
    """Return how the cluster at ``address`` differs from this machine; None if it accepts us.

    Raises Unavailable.
    """
    # This module, as a program, tries to connect and prints Ray's error.
    command = [sys.executable, "-P", "-m", __name__, address]
    try:
        process = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Unavailable(f"ray: no answer within {LIMIT_S:g} s") from None
    if process.returncode == 0:
        return None
    # Ray's error about a mismatch names the cluster's versions, then ours. Other errors don't.
    versions = [
        f"Ray {ray} on Python {python}" for ray, python in _VERSIONS.findall(process.stdout)
    ]
    if len(versions) != 2:
        raise Unavailable(" ".join((process.stdout or process.stderr).split())[-300:])
    theirs, ours = versions
    return f"{address} runs {theirs}, but this machine has {ours}"


if __name__ == "__main__":
    try:
        connect(sys.argv[1], {})
    except Exception as error:
        print(error, flush=True)
        os._exit(1)  # a thread may still wait for Ray
