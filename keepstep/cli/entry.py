"""The program `keepstep`. It hands `launch` over before it imports any library.

`launch` runs in a training environment, whose PYTHONPATH is meant for another Python.
"""

import os
import sys
from importlib import import_module
from importlib.util import find_spec


def launch() -> None:
    """Train in this folder in place of torchrun. It needs no server.

    `keepstep launch --help` lists its options.
    """
    if not (find_spec("orchestrator") and find_spec("ray")):
        sys.exit("error: this environment has only the client. Install keepstep[server]")
    os.execv(sys.executable, [sys.executable, "-EPm", "api.cli.launch", *sys.argv[2:]])


def main() -> None:
    if sys.argv[1:2] == ["launch"]:
        launch()
    import_module("keepstep.cli.main").main()
