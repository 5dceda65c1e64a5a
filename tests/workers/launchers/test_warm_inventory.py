"""Root lists and ends the warm launchers of the projects' Unix users, whose folders jobs can write."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.users import needs_root
from workers.launchers import warm_inventory
from workers.launchers.warm_inventory import trim_launchers

UID = 65534
HOLDS_LOCK = """
import fcntl, os, sys
fcntl.lockf(lock := open(sys.argv[1], "w"), fcntl.LOCK_EX)
os.setuid(int(sys.argv[2]))
print(flush=True)
sys.stdin.read()
"""


@needs_root
@pytest.mark.parametrize(("holder", "shown", "exit_code"), [(UID, [("peft",)], -9), (0, [], 0)], ids=["of the user", "of root"])
def test_only_the_users_own_process_counts(monkeypatch: pytest.MonkeyPatch, holder: int, shown: list[tuple[str]], exit_code: int) -> None:
    with tempfile.TemporaryDirectory() as top:
        os.chmod(top, 0o755)
        monkeypatch.setattr(warm_inventory, "TMP", Path(top, "tmp"))
        home, abandoned = (Path(top, f"tmp.{UID}", "warm", name) for name in ("pytorch-a-b", "jax"))
        home.mkdir(parents=True)
        abandoned.mkdir()
        (home / "libraries").write_text("peft \x1b[2J")
        (home / "lock").touch()
        os.mkfifo(abandoned / "lock")
        os.utime(abandoned, (0, 0))
        for path in Path(top).rglob("*"):
            os.chown(path, UID, UID)
        command = [sys.executable, "-c", HOLDS_LOCK, home / "lock", str(holder)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            process.stdout.readline()
            assert [one.libraries for one in trim_launchers(Path(top, "warm"))] == shown
            assert trim_launchers(Path(top, "warm"), memory_percent=95) == ()
        assert (process.returncode, abandoned.exists()) == (exit_code, False)
