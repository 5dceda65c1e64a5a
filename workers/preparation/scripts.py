"""Makes scripts from Windows runnable: they have no modes, and their lines end with CRLF."""

import contextlib
import re
from codecs import BOM_UTF8
from collections.abc import Sequence
from pathlib import Path

from keepstep.common.secret_files import is_env_file

SHELL_SUFFIXES = (".sh", ".bash", ".sbatch", ".slurm")
_SHEBANG = re.compile(rb"(\xef\xbb\xbf)?#! ?/")
_ASSIGNMENT = re.compile(rb"(\xef\xbb\xbf)?(export )?\w+=|# ")


def prepare_program(path: Path) -> bool:
    """Return whether an unpacked file is a program. Give shell code Unix line ends."""
    first_line = _read_first_line(path)
    is_script = _is_script(path, first_line)
    is_sourced = is_env_file(path.name) or (not path.suffix and _ASSIGNMENT.match(first_line))
    # A script with NUL has binary data in it, as installers do.
    has_crlf = (is_script or is_sourced) and first_line.endswith(b"\r\n")
    if has_crlf and b"\0" not in (text := path.read_bytes()):
        path.write_bytes(text.removeprefix(BOM_UTF8).replace(b"\r\n", b"\n"))
    return (is_script and not is_sourced) or first_line.startswith(b"\x7fELF")


def explain_line_ends(command: Sequence[str], work: Path) -> str | None:
    """Return a warning if a command starts a script that still has CRLF, as one on shared disks."""
    is_shell = Path(command[0]).name in ("bash", "sh") and len(command) > 1
    name = command[1] if is_shell else command[0]
    with contextlib.suppress(OSError):
        line = _read_first_line(work / name) if (work / name).is_file() else b""
        if line.endswith(b"\r\n") and (is_shell or _is_script(work / name, line)):
            return f"{name} has Windows line ends (CRLF), which break scripts; run `dos2unix` on it"
    return None


def _read_first_line(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.readline(4096)


def _is_script(path: Path, first_line: bytes) -> bool:
    return path.suffix in SHELL_SUFFIXES or _SHEBANG.match(first_line) is not None
