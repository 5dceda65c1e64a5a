"""A rank that exits right after a collective succeeds, also on a busy machine."""

import subprocess
import sys

import pytest

from tests.keepstep.warm import WarmLauncher


@pytest.mark.exhaustive
def test_late_threads_do_not_disturb_the_exit(warm: WarmLauncher) -> None:
    """Without the wait, some of these runs hang or abort."""
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy:
        try:
            for _ in range(20):
                warm.run(None, 2, "late_gloo.py -", [0, 0])
        finally:
            busy.kill()
