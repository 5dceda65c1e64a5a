"""Start the launcher: ``python start.py <socket fd> <config file> [careful]``.
With ``exec <socket fd>``, start the parent of a user's command.

A job's PYTHONPATH may contain modules named like ours or like standard ones. While we import our
own modules, we sort the path so that the right ones win. The framework and the ranks then use the
original path.
"""

import os
import sys


def start() -> None:
    """Import the ``main`` that the arguments select with a sorted ``sys.path``, then run it."""
    # Unless -P or -I is given, Python puts this file's folder first on the path, where our modules
    # could hide the job's. Python 3.10 has only -I.
    if not getattr(sys.flags, "safe_path", sys.flags.isolated):
        del sys.path[0]
    original_path = list(sys.path)
    standard_library = os.path.dirname(os.__file__)
    install_folder = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))

    # The standard library comes first, then the folder that contains ``keepstep``, then the rest.
    def search_order(entry: str) -> int:
        if entry.startswith(standard_library):
            return 0
        return 1 if entry == install_folder else 2

    sys.path.sort(key=search_order)
    if sys.argv[1] == "exec":
        from keepstep.launcher.exec_parent import main
    else:
        from keepstep.launcher.launcher import main

    sys.path[:] = original_path
    main()


if __name__ == "__main__":
    start()
