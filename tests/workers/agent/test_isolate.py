"""Becoming a project's user on a node where another user has taken the names of its folders, or where the storage is down."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from tests.users import NOBODY, needs_root, readable_python
from workers.preparation import cache
from workers.system import job_limits, processes, ray_tls
from workers.system.private_files import make_private

pytestmark = [pytest.mark.slow, needs_root]
UID, STRANGER = 54_321, 1
MARK = "job-isolatetests.1.0@us"
ISOLATES = f"""
import json, os, pathlib, sys
from tests.workers.make import spec
from workers.agent import isolation
from workers.contract.group_spec import UnixUser
isolation.STORAGE_PAUSES_S = (0,)
isolation.CODE_FOLDERS += tuple(map(pathlib.Path, os.environ.get("MORE_CODE", "").split()))
user = None if "AS_ROOT" in os.environ else UnixUser("ks-vision", True, {UID})
found = isolation.isolate_process(spec(unix_user=user, storage_url=sys.argv[1]), *sys.argv[2:])
path = os.environ["RAY_TLS_SERVER_CERT"]
tls = dict(pem=os.access(path, os.R_OK) and open(path).read(), is_writable=os.access(path, os.W_OK))
print(json.dumps(vars(found) | tls | dict(uid=os.getuid(), logins=os.environ["AWS_CONFIG_FILE"]), default=str))
"""


@pytest.fixture
def public_tmp() -> Iterator[Path]:
    """A folder like /var/tmp."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o1777)
        yield Path(folder)
    if cgroup := job_limits.list_job_cgroups().get(MARK):
        job_limits.remove_cgroup(cgroup)


def run_isolate(public_tmp: Path, *mark: str, storage: str = "job", **settings: str) -> Any:
    """Return the result of an agent, or without ``mark`` of a coordinator."""
    env = os.environ | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "token", "TMPDIR": str(public_tmp)}
    env |= {cache.ROOT: f"{public_tmp}/cache", processes.SHM_ROOT: f"{public_tmp}/shm", processes.TMP_ROOT: f"{public_tmp}/tmp"}
    machine_pem = ray_tls.write_pem(public_tmp / "machine.pem", ray_tls.issue_pem("token", ["127.0.0.1"]))
    env |= ray_tls.tls_variables(machine_pem) | settings
    command = [*readable_python(public_tmp / "empty"), sys.executable, "-c", ISOLATES, str(public_tmp / storage), *mark]
    return json.loads(subprocess.check_output(command, env=env, cwd=Path(__file__).parents[3]))


def plant_foreign_folder(folder: Path) -> Path:
    (folder / "planted").mkdir(parents=True)
    os.chown(folder, STRANGER, STRANGER)
    return folder


def assert_private(folder: Path, uid: int) -> None:
    assert (folder.lstat().st_uid, folder.lstat().st_mode & 0o777) == (uid, 0o700)
    assert not (folder / "planted").exists()


def test_logins_come_from_a_private_home(public_tmp: Path) -> None:
    home = public_tmp / f"cache-home.{UID}"
    found = run_isolate(public_tmp)
    assert (found["uid"], found["logins"]) == (UID, f"{home}/.aws/config")
    assert_private(home, UID)


def test_logins_never_come_from_a_planted_home(public_tmp: Path) -> None:
    """They can name programs to run."""
    home = plant_foreign_folder(public_tmp / f"cache-home.{UID}")
    found = run_isolate(public_tmp)
    assert f"`sudo rm -r {home}`" in found["problem"]
    assert found["logins"] == "/nonexistent/.aws/config"


@pytest.mark.parametrize("name", ["shm.users", "tmp.users"])
def test_only_root_can_write_beside_the_folders_of_a_user(public_tmp: Path, name: str) -> None:
    assert run_isolate(public_tmp, MARK)["problem"] is None
    parent = (public_tmp / name).lstat()
    assert (parent.st_uid, parent.st_mode & 0o777) == (0, 0o755)
    assert_private(public_tmp / name / str(UID), UID)


def test_a_job_is_refused_if_another_user_owns_the_parent_of_the_user_folders(public_tmp: Path) -> None:
    parent = plant_foreign_folder(public_tmp / "shm.users")
    found = run_isolate(public_tmp, MARK)
    assert f"`sudo rm -r {parent}`" in found["problem"]
    assert found["is_transient"]
    assert os.listdir(parent) == ["planted"]


def test_an_agent_does_not_read_a_planted_state_as_root(public_tmp: Path) -> None:
    plant_foreign_folder(public_tmp / "shm")
    found = run_isolate(public_tmp, MARK, AS_ROOT="1")
    assert f"`sudo rm -r {public_tmp}/shm`" in found["problem"]
    assert found["uid"] == NOBODY


def test_a_user_does_not_recreate_the_deleted_parent_of_the_user_folders(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        make_private(tmp_path / "shm.users" / str(UID))


@pytest.mark.parametrize(
    ("setting", "mode", "owners"), [(cache.ROOT, 0o777, (0, 0)), (processes.TMP_ROOT, 0o775, (0, UID)), ("storage", 0o555, (UID, 0))]
)
def test_a_job_that_could_swap_the_folders_of_others_is_refused(public_tmp: Path, setting: str, mode: int, owners: tuple[int, int]) -> None:
    scratch = public_tmp / "scratch"
    (scratch / "below").mkdir(parents=True)
    scratch.chmod(mode)
    os.chown(scratch, *owners)
    found = run_isolate(public_tmp, **{setting: f"{scratch}/below/keepstep"})
    assert f"could replace the code of others in {scratch};" in found["problem"]


def test_a_job_that_could_swap_a_link_to_the_cache_is_refused(public_tmp: Path) -> None:
    scratch = public_tmp / "scratch"
    scratch.mkdir()
    scratch.chmod(0o777)
    (scratch / "disk").symlink_to(public_tmp)
    found = run_isolate(public_tmp, **{cache.ROOT: f"{scratch}/disk/cache"})
    assert f"could replace the code of others in {scratch};" in found["problem"]


def test_a_job_cannot_be_the_first_to_create_the_folder_above_the_caches(public_tmp: Path) -> None:
    assert run_isolate(public_tmp, **{cache.ROOT: f"{public_tmp}/new/cache"})["problem"] is None
    assert (public_tmp / "new").stat().st_uid == 0


def test_a_job_that_could_add_a_module_to_python_is_refused(public_tmp: Path) -> None:
    assert f"could add code to {public_tmp};" in run_isolate(public_tmp, MORE_CODE=str(public_tmp))["problem"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("mark", [(), (MARK,)], ids=["coordinator", "agent"])
def test_an_outage_of_the_storage_is_not_the_jobs_error(public_tmp: Path, mark: tuple[str, ...]) -> None:
    found = run_isolate(public_tmp, *mark, storage="not-mounted/job")
    assert "not-mounted" in found["problem"]
    assert (found["uid"], found["is_transient"]) == (NOBODY, True)


@pytest.mark.exhaustive
def test_a_storage_that_refuses_root_needs_an_admin(public_tmp: Path) -> None:
    found = run_isolate(public_tmp, storage="/sys/job")
    assert "Root must be able to write" in found["problem"]
    assert not found["is_transient"]


def test_an_agent_keeps_no_certificate_with_which_its_job_could_accept_rays_calls(public_tmp: Path) -> None:
    found = run_isolate(public_tmp, MARK)
    extensions = x509.load_pem_x509_certificate(found["pem"].encode()).extensions
    assert list(extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == [x509.OID_CLIENT_AUTH]
    assert not found["is_writable"]


@pytest.mark.parametrize("setting", [{"RAY_USE_TLS": "0"}, {"RAY_AUTH_TOKEN": "other"}], ids=["no TLS", "another authority"])
def test_a_job_that_could_intercept_rays_token_is_refused(public_tmp: Path, setting: dict[str, str]) -> None:
    found = run_isolate(public_tmp, **setting)
    assert "RAY_USE_TLS=1" in found["problem"]
    assert found["uid"] == NOBODY
