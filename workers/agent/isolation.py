"""Uses root's rights once, then gives them up.

A job is *isolated* if its project runs as a Unix user of its own. Switching to that user is the
first thing that the agent and the coordinator of such a job do. ``mark`` is the name of an agent's
folders and processes on its node. It is None in a coordinator.
"""

import contextlib
import errno
import fcntl
import os
import pwd
import stat
import time
from dataclasses import dataclass
from pathlib import Path

from workers.contract.group_spec import GroupSpec, UnixUser
from workers.preparation import cache
from workers.storage.folders import local_path
from workers.system import job_limits
from workers.system.private_files import is_own_folder, make_folder_for, make_private, path_exists
from workers.system.processes import LINKS, SHM, TMP, USERS_TMP, make_folders, record_group
from workers.system.ray_token import read_token
from workers.system.unix_users import (
    CODE_FOLDERS,
    MOVE_CODE,
    MOVE_STORAGE,
    NOBODY,
    TURN_ON_TLS,
    UserSwitchError,
    check_ray,
    device_groups,
    find_user,
    hand_over_folder,
    make_account,
    switch_user,
    users_parent,
)

STORAGE_PAUSES_S = (1.0, 4.0)  # between tries; as patient as an agent without a Unix user
# These errors mean a wrong setup, not an outage. EINVAL comes from a container that lacks the uid.
SETUP_ERRNOS = (errno.EACCES, errno.EPERM, errno.EROFS, errno.EINVAL)


@dataclass(frozen=True)
class IsolationResult:
    """The result of becoming a job's Unix user.

    ``problem``: why the job must not run here.
    ``warning``: what is not enforced.
    ``is_transient``: the problem may be an outage or a fault of this node. Else an admin must act.
    """

    problem: str | None = None
    warning: str | None = None
    is_transient: bool = False


def isolate_process(spec: GroupSpec, mark: str | None = None) -> IsolationResult:
    """Become the job's Unix user, if it has one. If that fails, give up root anyway.

    ``mark`` is an agent's ``node_mark``. A coordinator has none.
    """
    user = spec.unix_user
    # An ``optional`` user applies only on nodes where Ray runs as root.
    if user is None or (user.optional and os.geteuid() != 0):
        return _keep_user(mark)
    is_transient = False
    try:
        return _become_user(user, spec, mark)
    except UserSwitchError as error:
        problem = f"the job's project runs as a Unix user, but {error}"
    except OSError as error:
        problem = f"cannot run as the Unix user {user.name}: {error}"
        is_transient = error.errno not in SETUP_ERRNOS
        if os.geteuid() == 0:
            problem += (
                ". Root must be able to write in the storage. "
                "In a container, project_uids must be among its ids"
            )
    return _refuse(problem, is_transient)


def _refuse(problem: str, is_transient: bool) -> IsolationResult:
    # The job will not run, but this process may still open paths that others have chosen.
    if os.geteuid() == 0:
        with contextlib.suppress(OSError, UserSwitchError):
            switch_user(NOBODY)
    return IsolationResult(problem, is_transient=is_transient)


def _keep_user(mark: str | None) -> IsolationResult:
    """Stay the current user. In an agent, also create its private folders on the node.

    That must happen before the agent reads from these folders, where another user could have
    planted files.
    """
    if mark:
        try:
            make_folders(mark)
        except OSError as error:  # the agent tries again, and reports it
            if os.geteuid() == 0 and not is_own_folder(SHM):
                return _refuse(str(error), is_transient=True)
    return IsolationResult()


def _become_user(user: UnixUser, spec: GroupSpec, mark: str | None) -> IsolationResult:
    """As root, prepare the user's folders and limits. Then switch, and check the user's rights.

    The user is either an account of the machine, or only a uid that KeepStep has assigned. Only in
    the second case do we provide a ``home`` and the groups of the GPUs. Raises UserSwitchError,
    OSError.
    """
    # Change the certificate before anything can raise. A process that fails here gives up root too,
    # and must then hold only a client certificate.
    has_tls = _switch_to_client_certificate()
    if user.refusal is not None:  # the server has no user for this project
        raise UserSwitchError(user.refusal)
    check_ray(user.name)
    if not has_tls:
        raise UserSwitchError(
            f"{user.name} could intercept Ray's token, and so run programs as root; "
            f"ask an admin to {TURN_ON_TLS}"
        )
    cache_of_root = cache.cache_root()
    with contextlib.suppress(OSError):  # most jobs need no cache
        # Create the folder above all caches as root. Otherwise a job could create it, and own it.
        cache_of_root.parent.mkdir(parents=True, exist_ok=True)
    home = None
    if user.uid is None:  # the account exists on the machine
        account = find_user(user.name)
    else:
        home = _choose_folder_beside_cache(f"-home.{user.uid}")
        account = make_account(user.name, user.uid, home)
        # No other user may own the home. Cloud credentials in it can name programs, and even a
        # coordinator or a refused agent would run those.
        if _is_public(home.parent):
            _hold_folder(home, account)
    _hand_over_with_retries(user, spec, account)
    warning = None
    if mark:  # only an agent runs ranks, so a coordinator needs no folders or limits
        # Leave a record that the job cannot delete, so that the cleanup finds its leftovers.
        record_group(mark)
        _prepare_local_folders(account, home, spec)
        try:
            job_limits.limit_job(mark, int(spec.resources.memory_gb * 2**30))
        except OSError as error:
            warning = (
                f"resources.memory_gb is not enforced on a node: {error}. "
                "Ask an operator to let its Ray create cgroups"
            )

    switch_user(account, device_groups() if home else ())
    if mark:  # create the agent's folders after the switch, so that the user owns them
        make_folders(mark)
    _check_rights(cache_of_root, Path(spec.storage_url) if user.gets_folder else None)
    if mark and home:
        make_private(home)
    return IsolationResult(warning=warning)


def _switch_to_client_certificate() -> bool:
    """Change to a certificate that cannot accept connections.

    Return False if Ray does not use KeepStep's certificates. Raises OSError.
    """
    # Workers without a Unix user save the time and memory of this import.
    from workers.system import ray_tls

    if not ray_tls.uses_derived_authority():
        return False
    ray_tls.use_client_certificate(read_token())
    return True


def _is_public(folder: Path) -> bool:
    return folder.is_dir() and bool(folder.stat().st_mode & stat.S_IWOTH)


def _hold_folder(folder: Path, account: pwd.struct_passwd) -> None:
    """Create a folder for the user, and keep cleaners away from it. Raises OSError."""
    make_folder_for(folder, account.pw_uid, account.pw_gid)
    # systemd-tmpfiles skips locked folders. If it deleted this one, another user could create it.
    # The descriptor stays open, so the lock lasts until this process ends.
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    with contextlib.suppress(BlockingIOError):
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)


def _hand_over_with_retries(user: UnixUser, spec: GroupSpec, account: pwd.struct_passwd) -> None:
    """Make the user the owner of the job's folders in storage, and retry if storage fails.

    Only the last try, after the loop, raises its OSError.
    """
    for pause in STORAGE_PAUSES_S:
        with contextlib.suppress(OSError):
            _hand_over_storage(user, spec, account)
            return
        time.sleep(pause)
    _hand_over_storage(user, spec, account)


def _hand_over_storage(user: UnixUser, spec: GroupSpec, account: pwd.struct_passwd) -> None:
    """Make the user the owner of the job's folder, and of the folders that the job reads.

    ``gets_folder`` means that the job's folder is in KeepStep's own storage, where root must create
    it.
    """
    if user.gets_folder:
        hand_over_folder(Path(spec.storage_url), account)
    # These belong to earlier jobs of the project that this job reads.
    for folder in map(Path, user.earlier_folders):
        if path_exists(folder):
            hand_over_folder(folder, account)


def _check_rights(cache_of_root: Path, job_folder: Path | None) -> None:
    """After the switch, raise UserSwitchError if the user has too few rights or too many.

    Raises OSError in an outage.
    """
    # The user must be able to read Python and KeepStep, but not to change what root runs.
    for folder in CODE_FOLDERS:
        _require_access(folder, MOVE_CODE)
        if os.access(folder, os.W_OK):  # even with the sticky bit
            raise UserSwitchError(
                f"that user could add code to {folder}; "
                "ask an admin to let only root write to Python and its packages"
            )
        _forbid_replacing_in(folder)
    # Nor may the user replace root's cache, or root's folders in /dev/shm and /tmp.
    for folder in (cache_of_root, SHM, TMP, LINKS):
        _forbid_replacing_in(folder.parent)
    if job_folder:
        _require_access(job_folder, MOVE_STORAGE.format(job_folder.parent.parent))
        _forbid_replacing_in(job_folder.parent)


def _forbid_replacing_in(folder: Path) -> None:
    """Raise UserSwitchError if the user could replace what others keep in ``folder``.

    Root and other projects run code from there.
    """
    for place in filter(os.path.exists, _list_folders_on_path(folder)):
        info = place.stat()
        is_owner = info.st_uid == os.getuid()
        is_sticky = info.st_mode & stat.S_ISVTX
        # The sticky bit protects the entries of others, but not from the folder's owner.
        if is_owner or (os.access(place, os.W_OK) and not is_sticky):
            remedy = (
                "ask an admin to make root its owner, and to run `chmod go-w` on it. "
                "For a shared folder, `chmod +t` is enough"
            )
            raise UserSwitchError(
                f"that user could replace the code of others in {place}; {remedy}"
            )


def _list_folders_on_path(folder: Path) -> list[Path]:
    """Return the folder and those above it, both before and behind its links."""
    targets = [Path(os.path.realpath(written)) for written in (folder, *folder.parents)]
    return sorted({place for target in targets for place in (target, *target.parents)})


def _require_access(folder: Path, remedy: str) -> None:
    """Raise UserSwitchError if the user cannot read ``folder``, and OSError in an outage."""
    try:
        os.close(os.open(f"{folder}/.", os.O_RDONLY))
    except PermissionError:
        raise UserSwitchError(f"that user cannot read {folder}; ask an admin to {remedy}") from None


def _choose_folder_beside_cache(suffix: str) -> Path:
    """Return a place beside root's cache, or beside its default if other users cannot get there."""
    root = cache.cache_root()
    others_can_enter = all(
        parent.is_dir() and parent.stat().st_mode & stat.S_IXOTH for parent in root.parents
    )
    if not others_can_enter:
        root = cache.default_cache_root()
    return Path(f"{root}{suffix}")


def _prepare_local_folders(account: pwd.struct_passwd, home: Path | None, spec: GroupSpec) -> None:
    """As root, choose the user's cache, and create the user's folders on this node."""
    user_cache = _choose_folder_beside_cache(f".{account.pw_uid}")
    os.environ[cache.ROOT] = str(user_cache)
    for folder in filter(None, (user_cache, home)):
        if not _is_public(folder.parent):
            hand_over_folder(folder, account)
    roots = [SHM, TMP]
    if local_path(spec.storage_url) is None:
        roots.append(USERS_TMP)  # with an object store, the working directory is there
    if spec.inputs:
        roots.append(LINKS)  # for the links to the inputs
    for parent in map(users_parent, roots):
        make_folder_for(parent, 0, 0, mode=0o755)
        _hold_folder(parent / str(account.pw_uid), account)
    with contextlib.suppress(OSError):  # most jobs can do without, and the others report it
        make_folder_for(user_cache, account.pw_uid, account.pw_gid)
