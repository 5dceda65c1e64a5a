"""A program that cleans up after the process that has started it, even if that process gives up
root and is then killed.
"""

from __future__ import annotations

import os
import subprocess
import sys

from workers.system.processes import clean_up_group


def sweep_at_exit(key: str) -> None:
    """Remove the processes, folders and cgroups of the group ``key`` when this process ends.

    Raises OSError, SubprocessError.
    """
    # Run this module as a program. It forks and exits at once, so we do not block. Its fork waits
    # for the end of this pipe, and then cleans up. We never close the write end, so that end comes
    # only when the kernel closes it at our exit.
    read_end, _ = os.pipe()
    try:
        subprocess.run(
            [sys.executable, "-P", "-m", __name__, key],
            stdin=read_end,
            # A Ray worker does not exit while another process holds its output open. So errors
            # get lost, but the server's search for orphans removes what is left.
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,
            check=True,
        )
    finally:
        os.close(read_end)


if __name__ == "__main__" and os.fork() == 0:  # Ray ends the children of a worker with it
    sys.stdin.buffer.read()
    clean_up_group(sys.argv[1])
