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

from keepstep.state.tree import StateError
from workers.files.tree import TickCallback, read_unchanged, walk_files
from workers.storage.folders import CHUNK, LocalFolder, open_folder

FOLDER = "kernels"  # in the job's storage, with an archive for each position among the active nodes
MAX_BYTES = 2 << 30  # a script with ever new shapes must not fill the storage
# A compiler writes these in place, for its own CPU. PyTorch builds a missing one again.
NATIVE = (".so", ".o", ".gch", ".pch")
_TOP = "torchinductor_"
# Headers are huge, and the last two are unfinished files.
_STAYS = ("/locks/", "/precompiled_headers/", "/.", "/tmp.")


def scan_kernel_cache(tmp: Path) -> dict[str, stat_result]:
    """Return the files of the cache. Raises OSError."""
    root = LocalFolder(tmp, tmp)
    tops = [name for name in root.folders() if name.startswith(_TOP)]
    return {
        path: info
        for top in tops
        for path, info in walk_files(root, top)
        if stat.S_ISREG(info.st_mode)
    }


def is_portable(path: str) -> bool:
    return not any(part in path for part in (*_STAYS, "/__pycache__/"))


def store_kernels(
    tmp: Path, files: dict[str, stat_result], storage_url: str, position: int, tick: TickCallback
) -> None:
    """Replace the archive of ``position``.

    Raises Changed, StateError, and the errors of storage.
    """
    _check_size(info.st_size for info in files.values())
    with tempfile.TemporaryFile(dir=tmp) as packed:
        with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
            archive.comment = json.dumps([str(tmp), _machine()]).encode()
            for path, info in files.items():
                archive.writestr(
                    path, b"".join(read_unchanged(LocalFolder(tmp, tmp), path, info, tick))
                )
        packed.seek(0)
        open_folder(storage_url).child(FOLDER).write(
            f"{position}.zip", iter(lambda: packed.read(CHUNK), b"")
        )


def find_kernel_archive(storage_url: str, position: int) -> str | None:
    """Return the archive for ``position``.

    The stages of a pipeline have different kernels, but those of the first node beat none.
    """
    folder = open_folder(storage_url).child(FOLDER)
    return next(
        (
            name
            for name in dict.fromkeys((f"{position}.zip", "0.zip"))
            if folder.size(name) is not None
        ),
        None,
    )


def fetch_kernels(tmp: Path, storage_url: str, name: str) -> None:
    """Fill an empty cache, completely or not at all.

    Raises BadZipFile, StateError, OSError, and the errors of storage.
    """
    with tempfile.TemporaryFile(dir=tmp) as packed, tempfile.TemporaryDirectory(dir=tmp) as fresh:
        packed.writelines(open_folder(storage_url).child(FOLDER).read(name))
        with zipfile.ZipFile(packed) as archive:
            _check_size(member.file_size for member in archive.infolist())
            old_tmp, machine = json.loads(archive.comment)
            native_runs = machine == _machine()
            archive.extractall(
                fresh,
                [path for path in archive.namelist() if native_runs or not path.endswith(NATIVE)],
            )
        # Triton lists the files of a kernel with absolute paths.
        for group in Path(fresh).rglob("__grp__*"):
            group.write_text(group.read_text().replace(f'"{old_tmp}/', f'"{tmp}/'))
        for top in Path(fresh).glob(f"{_TOP}*"):
            top.rename(tmp / top.name)


def _check_size(sizes: Iterable[int]) -> None:
    if sum(sizes) > MAX_BYTES:
        raise StateError(
            f"they exceed the limit of {MAX_BYTES >> 30} GB; "
            "set TORCHINDUCTOR_CACHE_DIR to a shared folder instead"
        )


def _machine() -> str:
    """Return what native code depends on.

    PyTorch compiles with -march=native, but its keys don't name the CPU.
    """
    features = next(
        (
            line
            for line in Path("/proc/cpuinfo").read_text().splitlines()
            if line.startswith(("flags", "Features"))
        ),
        "",
    )
    return hashlib.sha256(
        repr((platform.machine(), platform.libc_ver(), features)).encode()
    ).hexdigest()
