"""Reads NCCL's configuration files.

A variable overrides them, so KeepStep must not set one that the operator has set there.
"""

from __future__ import annotations

import contextlib
import os
import pwd
from collections.abc import Mapping
from pathlib import Path


def configures_interface(
    env: Mapping[str, str], folder: Path = Path(), in_container: bool = False
) -> bool:
    """Return whether a file names the network interface for a process with ``env`` that runs in
    ``folder``.

    ``in_container``: the process does not see the node's own files.
    """
    # NCCL reads /etc/nccl.conf and one file of the user: NCCL_CONF_FILE if that is set, and
    # otherwise ~/.nccl.conf.
    custom_file = env.get("NCCL_CONF_FILE")
    files = [folder / custom_file] if custom_file else []
    if not in_container:
        files.append(Path("/etc/nccl.conf"))
        if not custom_file:
            with contextlib.suppress(KeyError):  # the user may have no entry in /etc/passwd
                home = pwd.getpwuid(os.getuid()).pw_dir  # NCCL ignores HOME
                files.append(Path(home, ".nccl.conf"))
    for file in filter(os.path.isfile, files):
        with contextlib.suppress(OSError), file.open(errors="replace") as lines:
            if any(line.startswith("NCCL_SOCKET_IFNAME=") for line in lines):
                return True
    return False
