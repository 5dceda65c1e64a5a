"""The garbage collector is off only inside a pause, and only in the process that has paused it."""

import gc
import subprocess
import sys

from keepstep.system.gc_pause import without_gc

FORK_IN_A_PAUSE = """
import gc, os
from keepstep.system.gc_pause import without_gc
with without_gc():
    if os.fork() == 0:
        os._exit(0 if gc.isenabled() else 1)
    raise SystemExit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def test_an_inner_pause_does_not_end_the_outer_one() -> None:
    was_enabled = gc.isenabled()
    with without_gc():
        with without_gc():
            pass
        assert not gc.isenabled()
    assert gc.isenabled() == was_enabled


def test_a_fork_collects_garbage_again() -> None:
    assert subprocess.run([sys.executable, "-c", FORK_IN_A_PAUSE]).returncode == 0
