"""Becoming a project's user on a node where another user has taken the names of its folders, or where the storage is down."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.users import NOBODY, needs_root, readable_python
from tests.workers.make import spec
from workers.agent.isolation import isolate
from workers.preparation import cache
from workers.system import memory_limits, processes
from workers.system.file_rights import FileUser, file_rights_of
from workers.system.private_files import make_private

pytestmark = [pytest.mark.slow, needs_root]
UID, STRANGER = 54_321, 1
MARK = "job-isolatetests.1.0@us"
ISOLATES = f"""
import json, os, socket, sys
from tests.workers.make import spec
from workers.agent import isolation
from workers.contract.group_spec import UnixUser
from workers.system import port_guard
isolation.STORAGE_PAUSES_S = (0,)
port_guard.GUARD_S = 0.01
host = os.environ.get("GUARDED_HOST", "127.0.0.1")
server = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET, dualstack_ipv6=":" in host)
port = server.getsockname()[1]
client, accepted = socket.create_connection(("127.0.0.1", port)), server.accept()
found = isolation.isolate(spec(unix_user=UnixUser("ks-vision", True, {UID}), storage_url=sys.argv[1]), *sys.argv[2:])
socket.create_connection(("127.0.0.1", port))
print(json.dumps(vars(found) | dict(port=port, uid=os.getuid(), logins=os.environ["AWS_CONFIG_FILE"]), default=str))
"""


@pytest.fixture
def public() -> Iterator[Path]:
    """A folder like /var/tmp."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o1777)
        yield Path(folder)
    for cgroup in filter(None, (memory_limits.existing().get(MARK), memory_limits.warm_cgroups().get(UID))):
        memory_limits.remove(cgroup)


def run_isolate(public: Path, *mark: str, storage: str = "job") -> Any:
    """Return the result of an agent, or without ``mark`` of a coordinator."""
    env = os.environ | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "token", "TMPDIR": str(public)}
    env |= {cache.ROOT: f"{public}/cache", processes.SHM_ROOT: f"{public}/shm", processes.TMP_ROOT: f"{public}/tmp"}
    command = [*readable_python(public / "empty"), sys.executable, "-c", ISOLATES, str(public / storage), *mark]
    return json.loads(subprocess.check_output(command, env=env, cwd=Path(__file__).parents[3]))


def plant(folder: Path) -> Path:
    (folder / "planted").mkdir(parents=True)
    os.chown(folder, STRANGER, STRANGER)
    return folder


def assert_private(folder: Path, uid: int) -> None:
    assert (folder.lstat().st_uid, folder.lstat().st_mode & 0o777) == (uid, 0o700)
    assert not (folder / "planted").exists()


@pytest.mark.parametrize("is_taken", [False, True])
def test_logins_never_come_from_a_planted_home(public: Path, is_taken: bool) -> None:
    """They can name programs to run."""
    home = public / f"cache-home.{UID}"
    if is_taken:
        plant(home)
    found = run_isolate(public)
    assert (found["uid"], found["logins"]) == (UID, f"{home}/.aws/config")
    assert_private(home, UID)


def test_an_agent_gets_its_folders_back_and_deletes_nothing(public: Path) -> None:
    taken = [plant(public / f"{name}.{UID}") for name in ("shm", "cache")]
    link = public / f"tmp.{UID}"
    link.symlink_to(plant(public / "target"))
    os.lchown(link, STRANGER, STRANGER)
    assert run_isolate(public, MARK)["problem"] is None
    for folder in (*taken, link):
        assert_private(folder, UID)
    kept = [path.resolve() for path in public.glob("*.taken-*")]  # with fs.protected_symlinks, even root cannot follow that link
    assert [(path.stat().st_uid, os.listdir(path)) for path in kept] == [(STRANGER, ["planted"])] * 3


def test_root_gets_its_folder_back_before_its_agent_reads_a_state_there(public: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "SHM", plant(public / "keepstep-0"))
    monkeypatch.setattr(processes, "TMP", public / "tmp")
    isolate(spec(), MARK)
    assert_private(processes.SHM, 0)


def test_root_moves_no_folder_whose_name_an_operator_chose(public: Path) -> None:
    with pytest.raises(PermissionError, match="belongs to user"):
        make_private(plant(public / "scratch"))


@pytest.mark.parametrize("mark", [(), (MARK,)], ids=["coordinator", "agent"])
def test_an_outage_of_the_storage_is_not_the_jobs_error(public: Path, mark: tuple[str, ...]) -> None:
    found = run_isolate(public, *mark, storage="not-mounted/job")
    assert "not-mounted" in found["problem"]
    assert (found["uid"], found["is_transient"]) == (NOBODY, True)


def test_a_storage_that_refuses_root_ends_a_new_job(public: Path) -> None:
    found = run_isolate(public, storage="/sys/job")
    assert "Root must be able to write" in found["problem"]
    assert not found["is_transient"]


@pytest.mark.parametrize("host", ["127.0.0.1", "::"] if socket.has_dualstack_ipv6() else ["127.0.0.1"])
def test_nobody_gets_the_port_of_a_dead_agent(public: Path, monkeypatch: pytest.MonkeyPatch, host: str) -> None:
    """Ray would send its token there."""
    monkeypatch.setenv("GUARDED_HOST", host)
    address = ("127.0.0.1", run_isolate(public, MARK)["port"])
    processes.end_group(MARK)
    with file_rights_of(FileUser(UID, UID)), pytest.raises(OSError, match="already in use"):
        socket.create_server(address, reuse_port=True).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)
