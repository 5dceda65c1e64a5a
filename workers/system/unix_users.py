"""Acts as the Unix user of a job's project: for good, or in one thread for a moment.

An agent or a coordinator calls ``switch_user``. Everything that it starts or opens afterward has
only that user's rights, so no link or path of the job can lead it to other files. It keeps its
connection to Ray. The job runs as the same user, but the kernel keeps it out of this process's
memory and environment.

A root process uses ``file_rights_of``, as file servers do: see setfsuid(2). The kernel then checks
each access, so no link, mount or race can get more. Other threads keep their rights.
"""

import contextlib
import ctypes
import fcntl
import grp
import os
import platform
import pwd
import subprocess
import sys
import termios
import threading
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from workers.system.descriptors import FOLDER_HANDLE, change_owner, closing_fd
from workers.system.inherited_variables import list_withheld
from workers.system.private_files import USERS_SUFFIX, is_own_folder
from workers.system.ray_token import TOKEN, find_token_file, is_token_required

PR_SET_DUMPABLE = 4
NO_GROUP = 65534
NOBODY = pwd.struct_passwd(("nobody", "x", 65534, NO_GROUP, "", "/nonexistent", ""))
# No account has it, so no user can attach a debugger to a process of this group.
RESERVED_GROUP = 65535
REMOVE_S = 10.0
JOBS_HOME = "KEEPSTEP_JOBS_HOME"  # HOME of the job's processes
LOGINS = {
    "AWS_CONFIG_FILE": ".aws/config",
    "AWS_SHARED_CREDENTIALS_FILE": ".aws/credentials",
    "CLOUDSDK_CONFIG": ".config/gcloud",
}
# Below /dev.
DEVICES = ("nvidia*", "kfd", "dri/renderD*", "infiniband/uverbs*", "infiniband/rdma_cm")
# Modules are imported on first use, and ranks run this Python.
CODE_FOLDERS = (Path(os.__file__).parent, Path(sys.prefix), Path(__file__).parent)
MOVE_CODE = "install Python and KeepStep where all users can read them, such as /opt/keepstep"
MOVE_STORAGE = (
    "run `keepstep down`, `mv {} /srv/keepstep`, and `keepstep up --storage /srv/keepstep`"
)
TURN_ON_TLS = (
    "start `keepstep head`, `keepstep worker` and the server with RAY_USE_TLS=1, "
    "and without RAY_TLS_* variables"
)
_switched_uid: int | None = None  # of a project's user, once this process has become that user


class UserSwitchError(Exception):
    """This process cannot run as the project's user. The message has the remedy."""


def user_folder(folder: Path) -> Path:
    """Return this process's variant of one of KeepStep's folders.

    That is the folder itself, or ``<folder>.users/<uid>`` after the switch to a project's user.
    """
    return folder if _switched_uid is None else users_parent(folder) / str(_switched_uid)


def users_parent(folder: Path) -> Path:
    """Return where the users' variants of a folder are. Only root can write there."""
    return folder.with_name(folder.name + USERS_SUFFIX)


def list_user_folders(folder: Path) -> dict[Path, int]:
    """Return the variants of a folder that the users of projects have, each with its uid.

    Empty unless we are root.
    """
    parent = users_parent(folder)
    if os.geteuid() != 0 or not is_own_folder(parent):
        return {}
    return {path: int(path.name) for path in parent.glob("[1-9]*")}


def remove_as_user(uid: int, paths: Iterable[Path]) -> None:
    """Remove files and folders with the rights of a user, as far as possible.

    A child process does it under that uid, so a link that the user has planted cannot make us
    delete files with root's rights.
    """
    existing = [path for path in paths if os.path.lexists(path)]
    if not existing:
        return
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        subprocess.run(
            ["rm", "-rf", "--", *existing],
            user=uid,
            group=RESERVED_GROUP,
            extra_groups=[],
            env={"PATH": os.defpath},
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            timeout=REMOVE_S,
            check=False,
        )


def find_user(name: str) -> pwd.struct_passwd:
    """Return the account that an admin has chosen. Raises UserSwitchError."""
    try:
        account = pwd.getpwnam(name)
    except KeyError:
        raise UserSwitchError(
            f"there is no user {name}; add it on the head and on every node, with the same id"
        ) from None
    if account.pw_uid == 0:
        raise UserSwitchError(f"{name} is root; choose a user without privileges")
    return account


def make_account(name: str, uid: int, home: Path) -> pwd.struct_passwd:
    """Return an account that need not exist in the machine's user database.

    Its gid equals ``uid``. Raises UserSwitchError if a user or group with another name has that id.
    """
    for kind, find in (("user", pwd.getpwuid), ("group", grp.getgrgid)):
        try:
            holder, *_ = find(uid)  # both kinds of entry begin with their name
        except KeyError:
            continue
        if holder != name:
            remedy = (
                "ask an admin to give the project a `--unix-user`, "
                "and to set project_uids to a free range"
            )
            raise UserSwitchError(
                f"its id {uid} belongs to the {kind} {holder} on this machine; {remedy}"
            )
    return pwd.struct_passwd((name, "x", uid, uid, "", str(home), "/bin/sh"))


def device_groups(folder: Path = Path("/dev")) -> set[int]:
    """Return the groups that a user needs to open this machine's GPUs and RDMA devices.

    These are the groups that can write to a device that others cannot, except root's group.
    Raises OSError.
    """
    devices = [path.stat() for pattern in DEVICES for path in folder.glob(pattern)]
    return {device.st_gid for device in devices if device.st_mode & 0o022 == 0o020} - {0}


def check_ray(name: str) -> None:
    """Raise UserSwitchError unless Ray runs as root and requires a token.

    Root can switch to the user ``name``, and the token keeps that user's job out of Ray.
    """
    if os.geteuid() != 0:
        raise UserSwitchError(
            f"Ray does not run as root, so it cannot switch to {name}; "
            "start KeepStep as root on every node"
        )
    if not is_token_required():
        raise UserSwitchError(
            f"Ray has no token, so {name} could run programs as root; "
            f"set RAY_AUTH_MODE=token and {TOKEN} on all machines"
        )


def hand_over_folder(folder: Path, account: pwd.struct_passwd) -> None:
    """Create a folder for the user, or make the user the owner of an existing one and its content.

    Only call this if users cannot write to the folders above it, where they could swap it for
    another one. Raises OSError.
    """
    # The parent is shared with the server's group if the group can write there, but others cannot.
    # Then this folder is too, and our umask lets the group read and delete our files.
    shared = folder.parent.stat().st_mode & 0o022 == 0o020
    if shared:
        os.umask(0o007)
    folder.mkdir(mode=0o770 if shared else 0o700, exist_ok=True)
    with closing_fd(os.open(folder, FOLDER_HANDLE)) as handle:
        # ``change_owner`` changes the folder itself last, so the right owner means that all is
        # done.
        if os.fstat(handle).st_uid != account.pw_uid:
            change_owner(handle, account.pw_uid)


def switch_user(account: pwd.struct_passwd, more_groups: Iterable[int] = ()) -> None:
    """Give up root in all threads.

    Raises OSError, and UserSwitchError if the user can read Ray's token.
    """
    global _switched_uid
    uid = account.pw_uid
    gid = account.pw_gid
    # Find the file now, because ``_replace_logins`` removes the variables that lead to it.
    token_file = find_token_file()
    # Keep root's terminal and open files from the programs that this process starts later.
    _leave_terminal()
    _close_descriptors_on_exec()
    os.chdir("/")
    os.setgroups([*os.getgrouplist(account.pw_name, gid), *more_groups])
    os.setresgid(gid, gid, gid)
    # The job runs as the same user, and must not read Ray's token from our memory with a debugger.
    # So we switch in two steps, and close the process to debuggers in between. Until then, the
    # saved id 0 keeps the user from attaching, whatever fs.suid_dumpable says.
    os.setresuid(uid, uid, 0)
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_DUMPABLE, 0, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot close this process to debuggers")
    os.setresuid(uid, uid, uid)
    _switched_uid = uid  # from now on, ``user_folder`` returns this user's folders
    _replace_logins(account)
    if token_file and os.access(token_file, os.R_OK):
        raise UserSwitchError(
            f"{account.pw_name} can read Ray's token, and so run programs as root; "
            f"run `chmod 600 {token_file}`"
        )


def _leave_terminal() -> None:
    """Give up the terminal in which root may have started Ray.

    Libraries start programs that the user's files name, such as the credential_process of AWS.
    These could read and type there.
    """
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    with contextlib.suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        fcntl.ioctl(terminal, termios.TIOCNOTTY)


def _close_descriptors_on_exec() -> None:
    """Keep what Ray has opened as root, such as its logs, from the programs that libraries start.

    uvloop does not close these descriptors for them.
    """
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if descriptor > 2:
            with contextlib.suppress(OSError):  # closed meanwhile
                os.set_inheritable(descriptor, False)


def _replace_logins(account: pwd.struct_passwd) -> None:
    """Keep only the variables that jobs inherit, and point them to the user's credentials.

    Libraries run code from files in the home folder, such as the pickle of gcsfs. So this process
    gets no home. Only the job's processes get the user's.
    """
    for name in list_withheld(os.environ):
        del os.environ[name]  # the job can read the environment of all that we start
    # ``LOGINS`` has the variables that lead the AWS and Google libraries to their credential files.
    os.environ.update({name: os.path.join(account.pw_dir, path) for name, path in LOGINS.items()})
    # Otherwise the user's AWS config could name a folder of rules, which call methods in botocore.
    os.environ.setdefault("AWS_DATA_PATH", "/nonexistent")
    os.environ.update(
        {
            "HOME": "/nonexistent",
            JOBS_HOME: account.pw_dir,
            "USER": account.pw_name,
            "LOGNAME": account.pw_name,
        }
    )
    # At its import, fsspec has copied root's settings from the environment, so clear that copy too.
    fsspec_config = sys.modules.get("fsspec.config")
    if fsspec_config is not None:
        fsspec_config.conf.clear()


# The C library's setgroups changes all threads, so we make the system call ourselves.
_SETGROUPS = {"x86_64": 116, "aarch64": 159, "riscv64": 159, "ppc64le": 81, "s390x": 206}
_ONLY_ASK = -1
_libc = ctypes.CDLL(None, use_errno=True)
_thread = threading.local()


@dataclass(frozen=True)
class FileUser:
    """The ids by which the kernel decides about access to files."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()

    @classmethod
    def from_uid(cls, uid: int) -> FileUser:
        """Return the user with the groups of its account.

        Without an account, its only group has its own number.
        """
        try:
            account = pwd.getpwuid(uid)
        except KeyError:
            return cls(uid, uid)
        return cls(uid, account.pw_gid, tuple(os.getgrouplist(account.pw_name, account.pw_gid)))


def has_chosen_rights() -> bool:
    """Return whether this thread is inside ``file_rights_of``."""
    return getattr(_thread, "chosen", False)


@contextlib.contextmanager
def file_rights_of(user: FileUser | None) -> Iterator[None]:
    """Use files as ``user`` in this thread.

    With None, or in a process that is not root, the rights stay. The outermost call decides. Never
    await or leave a generator suspended inside: other work would get these rights. Raises
    PermissionError if root cannot switch.
    """
    with contextlib.ExitStack() as undo:
        if not has_chosen_rights():
            _thread.chosen = True
            undo.callback(setattr, _thread, "chosen", False)
            if user is not None and os.geteuid() == 0:
                _switch_to(user, undo)
        yield


def _switch_to(user: FileUser, undo: contextlib.ExitStack) -> None:
    """Give this thread the file rights of ``user``, and register in ``undo`` how to get back."""
    undo.callback(_set_groups, os.getgroups())
    undo.callback(_libc.setfsgid, os.getegid())
    undo.callback(_libc.setfsuid, os.geteuid())
    has_groups = _set_groups(user.groups)
    _libc.setfsgid(user.gid)
    _libc.setfsuid(user.uid)
    # These calls report no errors, so we ask which ids we have now.
    current_uid = ctypes.c_uint(_libc.setfsuid(_ONLY_ASK)).value
    current_gid = ctypes.c_uint(_libc.setfsgid(_ONLY_ASK)).value
    if not has_groups or (current_uid, current_gid) != (user.uid, user.gid):
        raise PermissionError(
            f"the server cannot use files as user {user.uid}; "
            "give it the capabilities CAP_SETUID and CAP_SETGID"
        )


def _set_groups(groups: Sequence[int]) -> bool:
    """Set the supplementary groups of only this thread. Return whether that worked."""
    syscall_number = _SETGROUPS.get(platform.machine())
    ids = (ctypes.c_uint * len(groups))(*groups)
    return syscall_number is not None and _libc.syscall(syscall_number, len(groups), ids) == 0
