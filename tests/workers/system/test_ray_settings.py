"""An agent gives its ranks what the raylet has, not what Ray gives its workers."""

import json
import os
import subprocess
import sys

SPOILED = """
import json, os, resource
from pathlib import Path
from workers.system.ray_workers import copy_parent_settings

def seen():
    return [Path("/proc/self/oom_score_adj").read_text().strip(), os.nice(0), resource.getrlimit(resource.RLIMIT_NOFILE)[0]]

before = seen()
Path("/proc/self/oom_score_adj").write_text("1000")
os.nice(5)
resource.setrlimit(resource.RLIMIT_NOFILE, (64, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
spoiled = seen()
copy_parent_settings()
print(json.dumps([before, spoiled, seen()]))
"""


def test_oom_score_niceness_and_file_limit_are_reset_to_those_of_the_parent() -> None:
    before, spoiled, after = json.loads(subprocess.run([sys.executable, "-c", SPOILED], capture_output=True, check=True).stdout)
    assert [one != other for one, other in zip(before, spoiled, strict=True)] == [True, True, True]
    if os.geteuid():  # only root may take back a niceness
        before[1] = after[1]
    assert after == before
