"""What a process keeps of root after it has become a project's user."""

import json
import os
import pwd
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.users import NOBODY, needs_root
from workers.system.unix_users import UserSwitchError, device_groups, make_account, remove_as_user

SWITCHES = """
import json, os, pwd, fsspec.config
from workers.agent.ranks.rank_environment import node_environment
from workers.system.unix_users import switch_user
switch_user(pwd.struct_passwd(("daemon", "x", 1, 1, "", "/home/of-the-job", "")))
env = node_environment(os.environ)
left = [name for name, value in os.environ.items() if "of-root" in value]
print(json.dumps([os.getresuid(), os.path.expanduser("~"), env["HOME"], env["NCCL_DEBUG"], left, fsspec.config.conf]))
"""


@pytest.mark.slow
@needs_root
def test_a_switched_process_has_no_login_of_root_and_reads_nothing_from_the_jobs_home() -> None:
    logins = dict.fromkeys(("RAY_AUTH_TOKEN", "AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID", "GITHUB_PAT", "FSSPEC_S3_KEY"), "of-root")
    printed = subprocess.check_output([sys.executable, "-c", SWITCHES], env=os.environ | logins | {"NCCL_DEBUG": "INFO"})
    assert json.loads(printed) == [[1, 1, 1], "/nonexistent", "/home/of-the-job", "INFO", [], {}]


def switch_and_run(code: str) -> list[str]:
    """Return a command that runs ``code`` in the place of an agent."""
    imports = "import pwd, subprocess; from workers.system.unix_users import switch_user"
    return [sys.executable, "-c", f"{imports}; switch_user(pwd.getpwnam('daemon')); {code}"]


@needs_root
@pytest.mark.parametrize("name", ["environ", "mem"])
def test_a_switched_process_cannot_read_its_own_memory_through_proc(name: str) -> None:
    done = subprocess.run(switch_and_run(f"open('/proc/self/{name}')"), capture_output=True, text=True, check=False)
    assert f"Permission denied: '/proc/self/{name}'" in done.stderr


@needs_root
def test_children_of_a_switched_process_cannot_reach_the_terminal_of_root() -> None:
    probe = "test -t 0 && echo input; (: </dev/tty) && echo terminal; echo done"
    in_shell = ["setsid", "--ctty", "sh", "-c", f'{probe}; "$@"; exit', "sh"]
    keyboard, terminal = os.openpty()
    with open(keyboard), open(terminal):
        printed = subprocess.check_output([*in_shell, *switch_and_run(f"subprocess.run({probe!r}, shell=True)")], stdin=terminal, text=True)
    of_root, of_user, _ = printed.split("done")
    assert (of_root.split(), of_user.split()) == (["input", "terminal"], [])


@needs_root
def test_children_of_a_switched_process_inherit_no_file_of_root() -> None:
    with tempfile.TemporaryFile() as log:
        probe = f"test -f /proc/self/fd/{log.fileno()} || echo closed"
        command = switch_and_run(f"subprocess.run({probe!r}, shell=True, close_fds=False)")  # as uvloop starts them
        assert subprocess.check_output(command, pass_fds=[log.fileno()], text=True) == "closed\n"


@needs_root
@pytest.mark.parametrize(("mode", "refused"), [(0o600, False), (0o644, True)])
def test_the_switch_refuses_a_user_who_can_read_rays_token_file(mode: int, refused: bool) -> None:
    with tempfile.NamedTemporaryFile(dir="/tmp") as token:
        os.chmod(token.name, mode)
        env = os.environ | {"RAY_AUTH_TOKEN": "", "RAY_AUTH_TOKEN_PATH": token.name}
        done = subprocess.run(switch_and_run("pass"), env=env, capture_output=True, text=True, check=False)
    assert (done.returncode != 0, f"chmod 600 {token.name}" in done.stderr) == (refused, refused)


def test_a_uid_that_the_machine_has_given_away_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserSwitchError, match=r"id 1 belongs to the user .*project_uids"):
        make_account("keepstep-1", 1, tmp_path)


@needs_root
def test_an_automatic_user_gets_only_the_groups_that_gpus_need(tmp_path: Path) -> None:
    for name, group, mode in [("kfd", 44, 0o660), ("nvidia0", 45, 0o666), ("nvidia1", 0, 0o660), ("sda", 6, 0o660)]:
        (tmp_path / name).touch()
        (tmp_path / name).chmod(mode)
        os.chown(tmp_path / name, 0, group)
    assert device_groups(tmp_path) == {44}


@needs_root
def test_a_user_cannot_take_over_the_removal_of_its_files(open_place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A debugger needs the same user and group, and `adduser --system` gives a user the group of nobody."""
    os.chown(open_place, NOBODY, NOBODY)
    program = open_place / "rm"
    program.write_text(f"#!/bin/sh\nPATH={os.defpath}\necho $(id -g) $(cut -d ' ' -f 6 /proc/self/stat) > {open_place}/ids\n")
    program.chmod(0o755)
    monkeypatch.setattr(os, "defpath", str(open_place))
    remove_as_user(NOBODY, [open_place])
    group, session = map(int, (open_place / "ids").read_text().split())
    assert group not in {account.pw_gid for account in pwd.getpwall()}
    assert session != os.getsid(0)


@pytest.mark.slow
@needs_root
def test_botocore_in_a_switched_process_ignores_the_data_path_of_the_job(open_place: Path) -> None:
    pytest.importorskip("botocore")
    (open_place / ".aws").mkdir()
    (open_place / ".aws/config").write_text("[default]\ndata_path = /of-the-job\nregion = its-region\n")
    script = "import botocore.session" + SWITCHES.replace("/home/of-the-job", str(open_place))
    script += "print(*map(botocore.session.Session().get_config_variable, ['region', 'data_path']))"
    printed = subprocess.check_output([sys.executable, "-c", script], env={"NCCL_DEBUG": ""}, text=True)
    assert printed.splitlines()[-1] == "its-region /nonexistent"
