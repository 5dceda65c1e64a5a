"""Start the launcher: ``python start.py <socket fd> <config file> [careful]``.
With ``exec <socket fd>``, start the parent of a user's command.

A job's PYTHONPATH may contain modules named like ours or like standard ones. While we import our
own modules, we sort the path so that the right ones win. The framework and the ranks then use the
original path.

Under `keepstep launch`, this is the user's own Python. It may lack KeepStep, or have another
version.
"""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec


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
    # The other packages in that folder may be for another Python, so it does not go on the path.
    spec = PathFinder.find_spec("keepstep", [install_folder])
    assert spec is not None
    assert spec.loader is not None
    sys.modules["keepstep"] = module_from_spec(spec)
    spec.loader.exec_module(sys.modules["keepstep"])
    if sys.argv[1] == "exec":
        from keepstep.launcher.exec_parent import main
    else:
        from keepstep.launcher.launcher import main

    sys.path[:] = original_path
    main()


if __name__ == "__main__":
    start()
