"""Find and end every process of a group, including orphans and daemons.

Every process of a group inherits ``KEEPSTEP_GROUP=<job>.<attempt>.<node>@<owner>`` in its
environment. We find processes in /proc by this mark, not by their parent, and never touch any
others. The group's folders in shared memory and /tmp have the same name. The owner is the KeepStep
installation that runs the job.

A ``key`` is the start of a mark, and so selects a job, a group, or one of its nodes.
"""

import contextlib
import os
import re
import shutil
import signal
import stat
import tempfile
import time
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import BinaryIO

from keepstep.system.process_tree import send_signal
from workers.contract.names import JOB
from workers.system import job_limits
from workers.system.private_files import is_own_folder, make_private, remove_own
from workers.system.unix_users import (
    FileUser,
    file_rights_of,
    list_user_folders,
    remove_as_user,
    user_folder,
)

MARK = "KEEPSTEP_GROUP"
# Leads from a process to its agent, which need not be an ancestor.
AGENT_MARK = "KEEPSTEP_AGENT_PID"
# Set on every process of an embedded cluster, so that all can be ended together.
CLUSTER_MARK = "KEEPSTEP_CLUSTER"
JOINABLE_MARK = "KEEPSTEP_CLUSTER_JOINABLE"  # set beside it if other machines can join that cluster
SHM_ROOT = "KEEPSTEP_SHM_ROOT"  # set if a cluster has its own folder
# Contains one folder per node of a group.
SHM = Path(os.environ.get(SHM_ROOT) or f"/dev/shm/keepstep-{os.geteuid()}")
TMP_ROOT = "KEEPSTEP_TMP_ROOT"  # likewise
USERS_TMP = Path(tempfile.gettempdir()) / f"keepstep-{os.geteuid()}"
TMP = Path(os.environ.get(TMP_ROOT) or USERS_TMP)
# Not below TMPDIR, which may differ between nodes.
LINKS = Path(f"/tmp/keepstep-{os.geteuid()}-inputs")
SHARED = Path("/dev/shm")
REMOVE_TIMEOUT_S = 2.0
# The most that exec accepts; afterward, a process can declare terabytes to be its environment.
ENVIRONMENT_BYTES = 6 << 20
# The attempt as ``group_key`` writes it.
_NODE_MARK = re.compile(rf"({JOB}\.[1-9][0-9]{{0,8}})\.\d+@(.+)")


def is_only_machine() -> bool:
    """In a worker of Ray, return whether all nodes of its cluster are certainly on this machine."""
    return CLUSTER_MARK in os.environ and JOINABLE_MARK not in os.environ


def node_mark(key: str, index: int, owner: str) -> str:
    """Return the mark of one node of the group ``key``."""
    return f"{key}.{index}@{owner}"


def temporary_folder(mark: str) -> Path:
    """Return the folder for temporary files of a node.

    Its name is short because Unix socket paths end at 107 bytes.
    """
    return user_folder(TMP) / blake2b(os.fsencode(mark), digest_size=4).hexdigest()


def make_folders(mark: str) -> None:
    """Make a node's folders in shared memory and for temporary files.

    The temporary folder is named after a short hash of the mark. So we add a link to it that has
    the full mark as its name, by which the cleanup finds the folder. Raises OSError, with a remedy
    if another user owns the folder.
    """
    for root, folder in (
        (user_folder(SHM), user_folder(SHM) / mark),
        (user_folder(TMP), temporary_folder(mark)),
    ):
        make_private(root)
        folder.mkdir(exist_ok=True, mode=0o700)
    with contextlib.suppress(FileExistsError):
        (user_folder(TMP) / mark).symlink_to(temporary_folder(mark).name)


def record_group(mark: str) -> None:
    """As root, note a node of a group where its Unix user cannot write.

    It is a leftover until ``clean_up_group``. Raises OSError.
    """
    for root in (SHM, TMP):  # snapshots outlive the private /tmp of a systemd unit
        make_private(root)
        (root / mark).mkdir(exist_ok=True)


def list_group_processes(key: str) -> list[int]:
    """Return the pids of the living processes of a job, a group, or one of its nodes.

    ``key`` is ``<job>``, ``<job>.<attempt>`` or ``<job>.<attempt>.<node>``. This process is left
    out.
    """
    return sorted(
        {
            pid
            for pid, mark in _list_marked_processes()
            if pid != os.getpid() and _belongs_to(mark, key)
        }
    )


def _belongs_to(mark: str, key: str) -> bool:
    """Return whether a node's ``mark`` belongs to the job, group or node ``key``."""
    return mark == key or mark.startswith((f"{key}.", f"{key}@"))


def _list_marked_processes() -> Iterator[tuple[int, str]]:
    """Yield the pid and the mark of each process that has one.

    A process can clear its environment, but not leave its cgroup.
    """
    yield from job_limits.list_cgroup_processes()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        mark = read_variable(int(pid), MARK)
        if mark is not None:
            yield int(pid), mark


def read_variable(pid: int, name: str) -> str | None:
    """Return a variable with which a process has started.

    None if it has none of this name, is gone, or is closed to us.
    """
    environment = bytearray(b"\0")  # so that every variable follows a NUL, even the first
    with contextlib.suppress(OSError), _open_environment(pid) as file:
        while len(environment) < ENVIRONMENT_BYTES and (chunk := file.read(1 << 16)):
            environment += chunk
    _, separator, from_value_on = environment.partition(f"\0{name}=".encode())
    return from_value_on.partition(b"\0")[0].decode(errors="replace") if separator else None


def _open_environment(pid: int) -> BinaryIO:
    """Open the file with a process's environment. Raises OSError.

    In a container, root lacks CAP_SYS_PTRACE, so it must open the file as its owner.
    """
    path = Path(f"/proc/{pid}/environ")
    try:
        return path.open("rb", buffering=0)
    except PermissionError:
        if os.geteuid() != 0:
            raise
    owner = path.stat()
    with file_rights_of(FileUser(owner.st_uid, owner.st_gid)):
        return path.open("rb", buffering=0)


def inodes_being_written(pids: Sequence[int]) -> set[int]:
    """Return the inodes of the plain files that these processes have open for writing."""
    inodes = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            for link in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(OSError):
                    # The mode of such a link shows how the file was opened.
                    if not link.lstat().st_mode & stat.S_IWUSR:
                        continue
                    info = link.stat()
                    if stat.S_ISREG(info.st_mode):
                        inodes.add(info.st_ino)
    return inodes


def end_group(key: str, wait_s: float = 5.0) -> list[int]:
    """Send SIGKILL to all processes of a group until none is left.

    Returns the pids that are still alive after ``wait_s`` seconds.
    """
    deadline = time.monotonic() + wait_s
    while survivors := list_group_processes(key) or _search_again(key):
        if time.monotonic() > deadline:
            return survivors
        for pid in survivors:
            send_signal(pid, signal.SIGKILL)
        time.sleep(0.005)
    return []


def _search_again(key: str) -> list[int]:
    """Search once more: a process in the middle of an exec briefly shows no environment."""
    time.sleep(0.005)
    return list_group_processes(key)


def remove_folders(key: str) -> None:
    """Remove the folders in shared memory and for temporary files of a group, or one of its nodes.

    ``key`` is ``<job>.<attempt>``, perhaps followed by the node. Once the job has no processes
    left, also remove what its scripts left in shared memory under the job's id. Retries for
    REMOVE_TIMEOUT_S, because a file created during the removal keeps its folder alive.
    """
    deadline = time.monotonic() + REMOVE_TIMEOUT_S
    job = key.partition(".")[0]
    is_job_id = re.fullmatch(JOB, job) is not None  # a shorter name could match files of others
    if is_job_id and not list_group_processes(job):
        for leftover in SHARED.glob(f"*{job}*"):
            remove_own(leftover)
    roots = _list_own_roots()
    while folders := _list_node_folders(roots, key):
        for folder in folders:
            _remove_node_folder(folder)
        if time.monotonic() > deadline:
            break
        time.sleep(0.005)
    # The job's attempts and nodes on this machine share its working directory. So it goes only with
    # the last of them.
    job_has_folders = any(any(root.glob(f"{job}.*")) for root in _list_own_roots())
    if not job_has_folders:
        remove_home(job)


def _list_node_folders(roots: Sequence[Path], key: str) -> list[Path]:
    """Return the folders and links in ``roots`` whose name is a mark that belongs to ``key``."""
    return [
        path
        for root in roots
        for path in (root / key, *root.glob(f"{key}[.@]*"))
        if path.exists() or path.is_symlink()
    ]


def _remove_node_folder(path: Path) -> None:
    """Remove a node's folder, or a link together with the temporary folder that it stands for.

    Such a link is named after the node's mark, and the temporary folder after a hash of that mark.
    """
    if not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
        return
    shutil.rmtree(temporary_folder(path.name), ignore_errors=True)
    if not path.exists():  # the link goes last, so that the next try finds what is left
        path.unlink(missing_ok=True)


def remove_home(key: str) -> None:
    """Remove the working directory of a job with an object store.

    All its nodes on this machine share it. ``key`` begins with its id.
    """
    job = key.partition(".")[0]
    if re.fullmatch(JOB, job) and is_own_folder(user_folder(USERS_TMP)):
        remove_own(user_folder(USERS_TMP) / job)


def _list_own_roots() -> list[Path]:
    """Return the folders that contain those of all groups, if they are ours.

    They stay when empty: another user could take a free name.
    """
    return [root for root in (user_folder(SHM), user_folder(TMP)) if is_own_folder(root)]


def _remove_isolated(key: str) -> None:
    """As root, remove what the groups of Unix users have left.

    Each user removes its own files, so its links cannot mislead root.
    """
    for mark, cgroup in job_limits.list_job_cgroups().items():
        if _belongs_to(mark, key):
            job_limits.remove_cgroup(cgroup)
    job = key.partition(".")[0]
    is_job_over = re.fullmatch(JOB, job) is not None and not list_group_processes(job)
    # Each user has its own variants of our folders in shared memory and in /tmp.
    uid_by_root = list_user_folders(SHM) | list_user_folders(TMP) | list_user_folders(USERS_TMP)
    for root, uid in uid_by_root.items():
        with contextlib.suppress(OSError):  # the user can replace its folder at any moment
            marked = list(root.glob(f"{key}[.@]*"))
            # A temporary folder is named after a hash of the mark.
            temporary = [root / temporary_folder(path.name).name for path in marked]
            paths = [*marked, *temporary]
            if is_job_over:  # then its working directory and its scripts' shared memory go too
                paths += [root / job, *SHARED.glob(f"*{job}*")]
            remove_as_user(uid, paths)


def leftover_groups(owner: str) -> set[str]:
    """Return the groups of an owner that still have processes or folders on this machine.

    Each is named ``<job>.<attempt>``. We ignore the folders and processes of other users. A job
    cannot start while it has leftovers, so another user could block any job by faking its mark.
    """
    names = [folder.name for root in _list_own_roots() for folder in root.glob("job-*")]
    names += [mark for pid, mark in _list_marked_processes() if _is_own_process(pid)]
    names += job_limits.list_job_cgroups()
    groups = set()
    for name in names:
        match = _NODE_MARK.fullmatch(name)
        if match:
            group_key, group_owner = match.groups()
            if group_owner == owner:
                groups.add(group_key)
    return groups


def _is_own_process(pid: int) -> bool:
    """Return whether our user has started this process.

    We compare the real user, because anyone can start a setuid program with any variables.
    """
    with contextlib.suppress(OSError):
        return f"\nUid:\t{os.getuid()}\t".encode() in Path(f"/proc/{pid}/status").read_bytes()
    return False


def clean_up_group(key: str) -> list[int]:
    """End a group's processes on this machine and remove its folders.

    Returns the pids that did not end.
    """
    survivors = end_group(key)
    remove_folders(key)
    _remove_isolated(key)
    return survivors


def clean_up_groups(keys: Sequence[str]) -> dict[str, list[int]]:
    """Call ``clean_up_group`` for each group, in this order."""
    return {key: clean_up_group(key) for key in keys}
