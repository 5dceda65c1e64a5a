"""The first thing that the agent and the coordinator of an isolated job do: use root's rights once, then give them up."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pwd
from dataclasses import dataclass
from pathlib import Path

from workers.contract.group_spec import GroupSpec, UnixUser
from workers.preparation import cache
from workers.system import memory_limits
from workers.system.file_rights import FileUser, file_rights_of
from workers.system.memory_limits import LauncherCgroups
from workers.system.private_files import make_private, owner
from workers.system.processes import make_folders, record_group
from workers.system.unix_users import (
    CODE_FOLDERS,
    MOVE_CODE,
    MOVE_STORAGE,
    NOBODY,
    CannotSwitch,
    check_ray,
    derived_key,
    device_groups,
    find_user,
    hand_over,
    make_account,
    switch_to,
)


@dataclass(frozen=True)
class Isolation:
    """``problem``: why the job must not run here. ``warning``: what is not enforced. ``key``: signs files that the job must not forge."""

    problem: str | None = None
    warning: str | None = None
    key: bytes = b""
    cgroups: LauncherCgroups | None = None


def isolate(spec: GroupSpec, mark: str | None = None) -> Isolation:
    """Become the job's Unix user, if it has one. ``mark``: of the agent's node; None for a coordinator."""
    user = spec.unix_user
    if user is None or (user.optional and os.geteuid() != 0):
        return Isolation()
    try:
        return _become_user(user, spec, mark)
    except CannotSwitch as error:
        problem = f"the job's project runs as a Unix user, but {error}"
    except OSError as error:
        problem = f"cannot run as the Unix user {user.name}: {error}"
        if os.geteuid() == 0:
            problem += ". Root must be able to write in the storage. In a container, project_uids must be among its ids"
    if os.geteuid() == 0:
        with contextlib.suppress(OSError, CannotSwitch):
            switch_to(NOBODY)  # even a refused job has paths that this process would open
    return Isolation(problem, key=os.urandom(32))


def _become_user(user: UnixUser, spec: GroupSpec, mark: str | None) -> Isolation:
    """Raises CannotSwitch, OSError."""
    if user.refusal is not None:
        raise CannotSwitch(user.refusal)
    check_ray(user.name)
    home = None
    if user.uid is None:
        account = find_user(user.name)
    else:
        home = _beside_cache(f"-home.{user.uid}") or Path(f"/var/tmp/keepstep-home.{user.uid}")
        account = make_account(user.name, user.uid, home)
        _claim_home(home, user.uid)
    key = derived_key(mark or spec.key)
    _hand_over_storage(user, spec, account)
    cgroups, warning = None, None
    if mark:
        record_group(mark)
        _prepare_local_folders(account, home)
        try:
            cgroups = memory_limits.limit_job(mark, int(spec.resources.memory_gb * 2**30), account.pw_uid)
        except OSError as error:
            warning = f"resources.memory_gb is not enforced on a node: {error}. Ask an operator to let its Ray create cgroups"

    switch_to(account, device_groups() if home else ())
    if mark:
        make_folders(mark)
    for folder in CODE_FOLDERS:
        _require_access(folder, MOVE_CODE)
    if user.gets_folder:
        _require_access(Path(spec.storage_url), MOVE_STORAGE)
    if mark and home:
        make_private(home)
    return Isolation(None, warning, key, cgroups)


def _claim_home(home: Path, uid: int) -> None:
    """Where all users can write, create the home folder before another one does. Raises CannotSwitch, OSError.

    This comes before the switch: even a coordinator or a refused agent runs the programs that the logins in that folder name."""
    if not home.parent.stat().st_mode & 0o002:
        return
    with file_rights_of(FileUser(uid, uid)), contextlib.suppress(FileExistsError):
        home.mkdir(mode=0o700)
    if home.lstat().st_uid != uid:
        raise CannotSwitch(f"its home folder belongs to {owner(home)}; run `sudo rm -r {home}`")
    held = os.open(home, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)  # until this process ends
    with contextlib.suppress(BlockingIOError):
        fcntl.flock(held, fcntl.LOCK_SH | fcntl.LOCK_NB)  # or systemd-tmpfiles would free the name


def _hand_over_storage(user: UnixUser, spec: GroupSpec, account: pwd.struct_passwd) -> None:
    if user.gets_folder:
        hand_over(Path(spec.storage_url), account)
    for folder in map(Path, user.earlier_folders):
        if folder.exists():
            hand_over(folder, account)


def _require_access(folder: Path, remedy: str) -> None:
    if not os.access(folder, os.R_OK | os.X_OK):
        raise CannotSwitch(f"that user cannot read {folder}; ask an admin to {remedy}")


def _beside_cache(suffix: str) -> Path | None:
    """Return a place beside the cache that the node has chosen. None if it has chosen none, or other users cannot get there."""
    if not os.environ.get(cache.ROOT):
        return None
    folder = Path(f"{Path(os.environ[cache.ROOT]).absolute()}{suffix}")
    return folder if all(above.is_dir() and above.stat().st_mode & 0o001 for above in folder.parents) else None


def _prepare_local_folders(account: pwd.struct_passwd, home: Path | None) -> None:
    """Choose the user's cache. Create it and the ``home`` folder where the user cannot."""
    own_cache = _beside_cache(f".{account.pw_uid}")
    os.environ[cache.ROOT] = str(own_cache or "")
    for folder in filter(None, (own_cache, home)):
        if not folder.parent.stat().st_mode & 0o002:
            hand_over(folder, account)
