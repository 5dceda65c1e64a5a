"""Where an export goes on this machine. It gets its final name only when it is complete."""

from __future__ import annotations

import os
import shutil
import tempfile
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from importlib.util import find_spec
from pathlib import Path

from keepstep.snapshot.checkpoints.export_formats import FORMATS, ExportFile
from keepstep.state.tree import StateError
from keepstep.system.compat import HAS_DIR_FD
from keepstep.system.output_paths import choose_output_file


def resolve_export_path(output: str | os.PathLike[str], part: str, format: str) -> Path:
    """Return the file or folder that an export to ``output`` creates.

    safetensors writes one file. If ``output`` is a folder, that file is named after ``part``, the
    object to export, such as "model". The other formats write a folder. Raises StateError if the
    export cannot work.
    """
    if format not in FORMATS:
        raise StateError(f"format: must be {' or '.join(FORMATS)}, not {format!r}")
    if format == "safetensors":
        return choose_output_file(output, f"{part}.safetensors")
    path = Path(output)
    if format == "dcp" and find_spec("torch") is None:
        raise StateError(
            "format: dcp needs PyTorch on this machine. "
            "Install keepstep[torch], or use the format safetensors"
        )
    if path.exists() and (not path.is_dir() or any(path.iterdir())):
        raise StateError(
            f"{path} exists already, and {format} needs a new or empty folder. Choose another path"
        )
    return path.resolve()


def write_export(files: Iterable[ExportFile], target: Path, format: str) -> None:
    """Write the files of an export to the result of ``resolve_export_path``."""
    with make_scratch_folder(target) as scratch:
        result = scratch / "result"
        if format != "safetensors":
            result.mkdir()
        for exported in files:
            with (result if format == "safetensors" else result / exported.name).open("xb") as file:
                file.writelines(exported.chunks)
                file.flush()
                os.fsync(file.fileno())
        os.replace(result, target)


@contextmanager
def make_scratch_folder(target: Path) -> Iterator[Path]:
    """Yield a hidden, temporary folder beside ``target``, from which a result can be renamed to it.

    Where the system allows it, the yielded path goes through an open file descriptor, so that
    another user cannot redirect our writes by swapping the folder.
    """
    folder = target.with_name(f".{target.name}.{uuid.uuid4().hex[:8]}.part")
    folder.mkdir(mode=0o700, parents=True)
    with _hold_new_folder(folder) if HAS_DIR_FD else nullcontext(folder) as safe_path:
        try:
            yield safe_path
        finally:
            # ``safe_path`` may be a link in /proc, which ``rmtree`` would refuse without the "/.".
            # This only empties the folder, so we then remove it by its name.
            shutil.rmtree(f"{safe_path}/.", ignore_errors=True)
            with suppress(OSError):
                folder.rmdir()


@contextmanager
def _hold_new_folder(folder: Path) -> Iterator[Path]:
    """Yield a path that leads to ``folder``, even if someone renames or replaces that folder.

    A job that can write to its parent could swap it for a link. So we open the folder, and go
    through its file descriptor. That needs Linux. Raises OSError.
    """
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        by_handle = Path(f"/proc/self/fd/{handle}")
        safe_path = by_handle if by_handle.exists() else folder
        # We have just made the folder. If it is not empty or not ours, the swap has already
        # happened.
        if os.listdir(handle) or os.fstat(handle).st_uid != _find_own_uid(safe_path):
            raise PermissionError(
                f"another user has replaced {folder}. Export into a folder of your own"
            )
        yield safe_path
    finally:
        os.close(handle)


def _find_own_uid(folder: Path) -> int:
    """Return the owner of our new files in ``folder``.

    A network file system may map us to another user.
    """
    with tempfile.TemporaryFile(dir=folder) as file:
        return os.fstat(file.fileno()).st_uid
