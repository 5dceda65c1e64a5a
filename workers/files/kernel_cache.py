"""Packs the cache of ``torch.compile`` into one archive, and unpacks it on another node.

The cache lies in the ranks' TMPDIR, and includes the Triton kernels that PyTorch builds. Paths are
relative to that folder.
"""

from __future__ import annotations

import hashlib
import json
import platform
import stat
import tempfile
import zipfile
from collections.abc import Iterable
from os import stat_result
from pathlib import Path

from keepstep.protocol.node_files import read_job_text
from keepstep.state.tree import StateError
from workers.files.tree import TickCallback, read_unchanged, walk_files
from workers.storage.folders import CHUNK, LocalFolder, open_folder

FOLDER = "kernels"  # in the job's storage, with an archive for each position among the active nodes
MAX_BYTES = 2 << 30  # a script with ever new shapes must not fill the storage
# A compiler writes these in place, for its own CPU. PyTorch builds a missing one again.
NATIVE = (".so", ".o", ".gch", ".pch")
_CACHE_PREFIX = "torchinductor_"
# Headers are huge, and the last two are unfinished files.
_NOT_PORTABLE = ("/locks/", "/precompiled_headers/", "/.", "/tmp.")


def scan_kernel_cache(tmp: Path) -> dict[str, stat_result]:
    """Return the files of the cache. Raises OSError."""
    root = LocalFolder(tmp, tmp)
    tops = [name for name in root.folders() if name.startswith(_CACHE_PREFIX)]
    return {
        path: info
        for top in tops
        for path, info in walk_files(root, top)
        if stat.S_ISREG(info.st_mode)
    }


def is_portable(path: str) -> bool:
    """Return whether a file of the cache belongs in the archive for other nodes."""
    return not any(part in path for part in (*_NOT_PORTABLE, "/__pycache__/"))


def store_kernels(
    tmp: Path, files: dict[str, stat_result], storage_url: str, position: int, tick: TickCallback
) -> None:
    """Zip the cache's ``files``, and store them as the archive of the node at ``position``.

    ``files`` has each file's ``stat`` from the scan. A file that has changed since raises Changed.
    ``tick`` is called for each chunk, and may raise to cancel. Also raises StateError if the files
    are too large, and the errors of storage.
    """
    _check_size(info.st_size for info in files.values())
    with tempfile.TemporaryFile(dir=tmp) as packed:
        with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
            # The node that unpacks it corrects the paths that name our ``tmp``, and skips the
            # native code if it is another type of machine.
            archive.comment = json.dumps([str(tmp), _hash_machine_type()]).encode()
            for path, info in files.items():
                archive.writestr(
                    path, b"".join(read_unchanged(LocalFolder(tmp, tmp), path, info, tick))
                )
        packed.seek(0)
        open_folder(storage_url).child(FOLDER).write(
            f"{position}.zip", iter(lambda: packed.read(CHUNK), b"")
        )


def find_kernel_archive(storage_url: str, position: int) -> str | None:
    """Return the name of the archive for the node at ``position``, or else of the first node's.

    The stages of a pipeline have different kernels, but those of the first node beat none.
    """
    folder = open_folder(storage_url).child(FOLDER)
    names = [f"{position}.zip"]
    if position != 0:
        names.append("0.zip")
    for name in names:
        if folder.size(name) is not None:
            return name
    return None


def fetch_kernels(tmp: Path, storage_url: str, name: str) -> None:
    """Fill an empty cache, completely or not at all.

    Raises BadZipFile, StateError, OSError, and the errors of storage.
    """
    with (
        tempfile.TemporaryFile(dir=tmp) as packed,
        tempfile.TemporaryDirectory(dir=tmp) as unpacked,
    ):
        packed.writelines(open_folder(storage_url).child(FOLDER).read(name))
        with zipfile.ZipFile(packed) as archive:
            _check_size(member.file_size for member in archive.infolist())
            old_tmp, machine = json.loads(archive.comment)
            can_run_native_code = machine == _hash_machine_type()
            archive.extractall(
                unpacked,
                [
                    path
                    for path in archive.namelist()
                    if can_run_native_code or not path.endswith(NATIVE)
                ],
            )
        # In these files, Triton lists the parts of a kernel with absolute paths of the old node.
        for group in Path(unpacked).rglob("__grp__*"):
            group.write_text(read_job_text(group).replace(f'"{old_tmp}/', f'"{tmp}/'))
        for top in Path(unpacked).glob(f"{_CACHE_PREFIX}*"):
            top.rename(tmp / top.name)


def _check_size(sizes: Iterable[int]) -> None:
    if sum(sizes) > MAX_BYTES:
        raise StateError(
            f"they exceed the limit of {MAX_BYTES >> 30} GB; "
            "set TORCHINDUCTOR_CACHE_DIR to a shared folder instead"
        )


def _hash_machine_type() -> str:
    """Return a hash of all that native code depends on: architecture, libc and CPU features.

    PyTorch compiles with -march=native, but its keys don't name the CPU.
    """
    cpu_info = Path("/proc/cpuinfo").read_text().splitlines()
    features = next((line for line in cpu_info if line.startswith(("flags", "Features"))), "")
    description = repr((platform.machine(), platform.libc_ver(), features))
    return hashlib.sha256(description.encode()).hexdigest()
