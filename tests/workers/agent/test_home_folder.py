"""The logins of a project's user never come from a folder of another user. They can name programs to run."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.users import NOBODY, needs_root
from workers.preparation import cache

pytestmark = [pytest.mark.slow, needs_root]
UID = 54_321
COORDINATOR = f"""
import json, os
from tests.workers.make import spec
from workers.agent.isolation import isolate
from workers.contract.group_spec import UnixUser
problem = isolate(spec(unix_user=UnixUser("ks-vision", False, {UID}))).problem
print(json.dumps([os.getuid(), os.environ["AWS_CONFIG_FILE"], problem]))
"""


@pytest.fixture
def home() -> Iterator[Path]:
    """The user's home, in a folder like /var/tmp."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o1777)
        yield Path(folder, f"cache-home.{UID}")


def start_coordinator(home: Path) -> list:
    """Return its uid, the file with its logins, and its problem."""
    env = os.environ | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "token", cache.ROOT: str(home.with_name("cache"))}
    return json.loads(subprocess.check_output([sys.executable, "-c", COORDINATOR], env=env, cwd=Path(__file__).parents[3]))


def test_a_coordinator_leaves_the_name_to_no_one_else(home: Path) -> None:
    assert start_coordinator(home)[:2] == [UID, f"{home}/.aws/config"]
    assert (home.stat().st_uid, home.stat().st_mode & 0o777) == (UID, 0o700)


def test_a_planted_home_is_refused(home: Path) -> None:
    home.mkdir()
    os.chown(home, 1, 1)
    uid, logins, problem = start_coordinator(home)
    assert (uid, logins) == (NOBODY, "/nonexistent/.aws/config")
    assert f"sudo rm -r {home}" in problem
