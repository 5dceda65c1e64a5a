"""A launcher tries imports in a fork."""

import subprocess
import sys

PROGRAM = """
import os
vars(os).pop("memfd_create", None)
from keepstep.launcher.preload.side_effects import call_in_fork
print(call_in_fork(lambda: [1], "crashed"), call_in_fork(lambda: 1 / 0, "crashed"))
"""


def test_a_fork_returns_its_result_in_a_python_without_memfd() -> None:
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True) == "[1] crashed\n"
