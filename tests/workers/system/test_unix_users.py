"""What a process keeps of root after it has become a project's user."""

from __future__ import annotations

import json
import os
import subprocess
import sys

from tests.users import needs_root

SWITCHES = """
import json, os, pwd, fsspec.config
from workers.agent.rank_environment import node_environment
from workers.system.unix_users import switch_to
switch_to(pwd.struct_passwd(("daemon", "x", 1, 1, "", "/home/of-the-job", "")))
env = node_environment(os.environ)
left = [name for name, value in os.environ.items() if "of-root" in value]
print(json.dumps([os.getresuid(), os.path.expanduser("~"), env["HOME"], env["NCCL_DEBUG"], left, fsspec.config.conf]))
"""


@needs_root
def test_it_has_no_login_of_root_and_reads_nothing_from_the_jobs_home() -> None:
    logins = dict.fromkeys(("RAY_AUTH_TOKEN", "AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID", "PGPASSWORD", "FSSPEC_S3_KEY"), "of-root")
    printed = subprocess.check_output([sys.executable, "-c", SWITCHES], env=os.environ | logins | {"NCCL_DEBUG": "INFO"})
    assert json.loads(printed) == [[1, 1, 1], "/nonexistent", "/home/of-the-job", "INFO", [], {}]
