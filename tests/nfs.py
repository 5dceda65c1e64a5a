"""Machines that share a folder through a model of the Linux NFS client with its default options. Needs root and /dev/fuse.

The model is a FUSE file system with the rules of nfs(5), "Data and metadata coherence":

- Attributes are cached for a minute. Opening a file or a folder fetches them. So does statx with AT_STATX_FORCE_SYNC, but not O_PATH.
- A folder's names, found or missed, are cached until its fetched attributes show a change.
- Whatever another machine has removed gives ESTALE.

Unlike NFS, it caches no writes, and its locks hold only on one machine. The structures are those of linux/fuse.h.
"""

import contextlib
import ctypes
import errno
import os
import resource
import stat
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

CACHE_S = 60
MAX_WRITE = 128 << 10
REQUEST, REPLY = struct.Struct("IIQQ16x"), struct.Struct("IiQ")
OPERATIONS = {
    1: "lookup",
    3: "getattr",
    4: "setattr",
    5: "readlink",
    6: "symlink",
    9: "mkdir",
    10: "unlink",
    11: "rmdir",
    12: "rename",
    13: "link",
    14: "open",
    15: "read",
    16: "write",
    17: "statfs",
    18: "release",
    26: "init",
    27: "opendir",
    28: "readdir",
    29: "releasedir",
    35: "create",
}
UNANSWERED = (2, 36, 42)  # forget, interrupt, batch_forget
INVALIDATE_INODE = 2
SET_MODE, SET_UID, SET_GID, SET_SIZE, SET_MTIME, SET_MTIME_NOW = 1, 2, 4, 8, 32, 256
BIG_WRITES = 1 << 5


@dataclass
class Inode:
    """What a client has cached. ``handle`` leads to the real file."""

    handle: int
    info: os.stat_result
    fetched_at: float = 0.0
    opened: int = 0
    is_stale: bool = False
    names: dict[bytes, Inode | None] = field(default_factory=dict)

    @property
    def path(self) -> str:
        return f"/proc/self/fd/{self.handle}"

    def fetch(self) -> None:
        info = os.fstat(self.handle)
        if info.st_ctime_ns != self.info.st_ctime_ns:
            self.names.clear()
        self.info, self.fetched_at = info, time.monotonic()
        self.is_stale = info.st_nlink == 0 and not self.opened
        if self.is_stale:
            raise OSError(errno.ESTALE, "stale")

    def pack(self) -> bytes:
        info = self.info
        seconds, nanoseconds = zip(*(divmod(at, 10**9) for at in (info.st_atime_ns, info.st_mtime_ns, info.st_ctime_ns)), strict=True)
        owner = info.st_mode, info.st_nlink, info.st_uid, info.st_gid
        return struct.pack("6Q10I", info.st_ino, info.st_size, info.st_blocks, *seconds, *nanoseconds, *owner, 0, 4096, 0)


class Client:
    """Answers the kernel. That caches attributes, but asks for each name. So a request for attributes is one that NFS would send."""

    def __init__(self, device: int, export: str) -> None:
        self.device = device
        root = os.open(export, os.O_PATH)
        self.by_id = {1: Inode(root, os.fstat(root))}
        self.by_number: dict[int, Inode] = {}
        self.listings: dict[int, list[tuple[bytes, int]]] = {}

    def serve(self) -> None:
        while True:
            request = os.read(self.device, 2 * MAX_WRITE)
            _, code, unique, node_id = REQUEST.unpack_from(request)
            if code in UNANSWERED:
                continue
            answer, error = b"", errno.ENOSYS
            try:
                if code in OPERATIONS:
                    answer, error = getattr(self, OPERATIONS[code])(self.by_id.get(node_id), request[REQUEST.size :]) or b"", 0
            except OSError as failure:
                error = failure.errno
            self.send(-error, unique, answer)

    def send(self, code: int, unique: int, body: bytes) -> None:
        with contextlib.suppress(FileNotFoundError):  # the caller is gone
            os.write(self.device, REPLY.pack(REPLY.size + len(body), code, unique) + body)

    def init(self, _: None, body: bytes) -> bytes:
        return struct.pack("4I2HI40x", 7, 31, MAX_WRITE, BIG_WRITES, 0, 0, MAX_WRITE)

    def find(self, folder: Inode, name: bytes) -> Inode | None:
        try:
            handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=folder.handle)
        except FileNotFoundError:
            return None
        info = os.fstat(handle)
        inode = self.by_number.setdefault(info.st_ino, Inode(handle, info))
        if inode.handle != handle:
            os.close(handle)
        self.by_id[inode.handle] = inode
        inode.fetch()
        return inode

    def lookup(self, folder: Inode, body: bytes) -> bytes:
        name = body.split(b"\0")[0]
        if folder.is_stale or time.monotonic() - folder.fetched_at > CACHE_S:
            folder.fetch()
        if name not in folder.names or (folder.names[name] and folder.names[name].is_stale):
            folder.names[name] = self.find(folder, name)
        inode = folder.names[name]
        if inode is None:
            raise OSError(errno.ENOENT, "missing")
        valid_s = max(0, int(inode.fetched_at + CACHE_S - time.monotonic()))
        return struct.pack("4Q2I", inode.handle, 0, 0, valid_s, 0, 0) + inode.pack()

    def look_up_new(self, folder: Inode, name: bytes) -> bytes:
        """The answer to a change brings the folder's new attributes."""
        folder.fetch()
        folder.names.pop(name, None)
        return self.lookup(folder, name)

    def getattr(self, inode: Inode, body: bytes) -> bytes:
        inode.fetch()
        return struct.pack("Q2I", CACHE_S, 0, 0) + inode.pack()

    def setattr(self, inode: Inode, body: bytes) -> bytes:
        valid, size, mtime, mtime_ns, mode, uid, gid = struct.unpack_from("I12xQ16xQ12xI4xI4xII", body)
        if valid & SET_MODE:
            os.chmod(inode.path, mode)
        if valid & (SET_UID | SET_GID):
            os.chown(inode.path, uid if valid & SET_UID else -1, gid if valid & SET_GID else -1)
        if valid & SET_SIZE:
            os.truncate(inode.path, size)
        if valid & SET_MTIME:
            os.utime(inode.path, ns=(time.time_ns() if valid & SET_MTIME_NOW else mtime * 10**9 + mtime_ns,) * 2)
        return self.getattr(inode, body)

    def readlink(self, inode: Inode, body: bytes) -> bytes:
        return os.readlink(b"", dir_fd=inode.handle)

    def symlink(self, folder: Inode, body: bytes) -> bytes:
        name, target, _ = body.split(b"\0")
        os.symlink(target, name, dir_fd=folder.handle)
        return self.look_up_new(folder, name)

    def mkdir(self, folder: Inode, body: bytes) -> bytes:
        os.mkdir(body[8:-1], struct.unpack_from("I", body)[0], dir_fd=folder.handle)
        return self.look_up_new(folder, body[8:-1])

    def link(self, folder: Inode, body: bytes) -> bytes:
        os.link(self.by_id[struct.unpack_from("Q", body)[0]].path, body[8:-1], dst_dir_fd=folder.handle, follow_symlinks=True)
        return self.look_up_new(folder, body[8:-1])

    def unlink(self, folder: Inode, body: bytes) -> None:
        os.unlink(body[:-1], dir_fd=folder.handle)
        folder.names[body[:-1]] = None

    def rmdir(self, folder: Inode, body: bytes) -> None:
        os.rmdir(body[:-1], dir_fd=folder.handle)
        folder.names[body[:-1]] = None

    def rename(self, folder: Inode, body: bytes) -> None:
        target = self.by_id[struct.unpack_from("Q", body)[0]]
        old, new, _ = body[8:].split(b"\0")
        os.rename(old, new, src_dir_fd=folder.handle, dst_dir_fd=target.handle)
        folder.names[old] = None
        self.look_up_new(target, new)

    def create(self, folder: Inode, body: bytes) -> bytes:
        flags, mode = struct.unpack_from("2I", body)
        name = body[16:-1]
        os.close(os.open(name, flags, mode, dir_fd=folder.handle))
        return self.look_up_new(folder, name) + self.open(folder.names[name], body)

    def open(self, inode: Inode, body: bytes) -> bytes:
        inode.fetch()
        self.send(INVALIDATE_INODE, 0, struct.pack("Qqq", inode.handle, -1, 0))  # the kernel's copy of the attributes
        inode.opened += 1
        return struct.pack("Q8x", os.open(inode.path, struct.unpack_from("I", body)[0] & os.O_ACCMODE))

    def read(self, inode: Inode, body: bytes) -> bytes:
        file, offset, size = struct.unpack_from("2QI", body)
        return os.pread(file, size, offset)

    def write(self, inode: Inode, body: bytes) -> bytes:
        file, offset = struct.unpack_from("2Q", body)
        written = os.pwrite(file, body[40:], offset)
        inode.fetch()
        return struct.pack("I4x", written)

    def release(self, inode: Inode, body: bytes) -> None:
        inode.opened -= 1
        os.close(struct.unpack_from("Q", body)[0])

    def opendir(self, folder: Inode, body: bytes) -> bytes:
        folder.fetch()
        listing = [(os.fsencode(entry.name), entry.inode()) for entry in os.scandir(folder.path)]
        self.listings[id(listing)] = listing
        return struct.pack("Q8x", id(listing))

    def readdir(self, folder: Inode, body: bytes) -> bytes:
        listing, offset, size = struct.unpack_from("2QI", body)
        answer = b""
        for position, (name, number) in enumerate(self.listings[listing][offset:], offset + 1):
            entry = struct.pack("2Q2I", number, position, len(name), 0) + name + bytes(-len(name) % 8)
            if len(answer + entry) > size:
                break
            answer += entry
        return answer

    def releasedir(self, folder: Inode, body: bytes) -> None:
        del self.listings[struct.unpack_from("Q", body)[0]]

    def statfs(self, inode: Inode, body: bytes) -> bytes:
        usage = os.statvfs(self.by_id[1].path)
        counts = usage.f_blocks, usage.f_bfree, usage.f_bavail, usage.f_files, usage.f_ffree
        return struct.pack("5Q3I28x", *counts, usage.f_bsize, usage.f_namemax, usage.f_frsize)


IS_POSSIBLE = os.geteuid() == 0 and os.path.exists("/dev/fuse")
Machine = Callable[..., Any]  # calls its first argument with the others on that machine
_RECURSIVELY_PRIVATE = 1 << 14 | 1 << 18


def _mount_privately(device: int, folder: Path) -> None:
    """Give this thread, and all that it starts, mounts of its own."""
    os.unshare(os.CLONE_NEWNS)
    mount = ctypes.CDLL(None, use_errno=True).mount
    options = f"fd={device},rootmode={stat.S_IFDIR:o},user_id=0,group_id=0,allow_other".encode()
    if mount(None, b"/", None, _RECURSIVELY_PRIVATE, None) or mount(b"nfs-model", bytes(folder), b"fuse", 0, options):
        raise OSError(ctypes.get_errno(), f"cannot mount {folder}")


@contextlib.contextmanager
def nfs_machine(folder: Path) -> Iterator[Machine]:
    """Yield a machine that has mounted ``folder`` at the same path. The caller itself sees it as the NFS server does."""
    with ThreadPoolExecutor(1) as thread:
        with open("/dev/fuse", "r+b", buffering=0) as device:
            thread.submit(_mount_privately, device.fileno(), folder).result()
            client = subprocess.Popen([sys.executable, "-I", __file__, folder], stdin=device)
        try:
            yield lambda function, *arguments: thread.submit(function, *arguments).result()
        finally:
            client.kill()
            client.wait()


if __name__ == "__main__":
    os.umask(0)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    Client(sys.stdin.fileno(), sys.argv[1]).serve()
