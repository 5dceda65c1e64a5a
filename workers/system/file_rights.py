"""Lets one thread of a root process use files with the rights of another user, as file servers do.

See setfsuid(2). The kernel then checks each access, so no link, mount or race can get more. Other
threads keep their rights.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import pwd
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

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
