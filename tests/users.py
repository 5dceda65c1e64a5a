"""What another user of this machine can access, and traps that such a user can leave.

``python -m tests.users COMMAND`` runs a command with ``readable_python``.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from importlib.metadata import packages_distributions
from pathlib import Path
from typing import Any

import pytest

NOBODY = 65534
TRAPPED = "a program imported from the current folder:"
AS_NOBODY: dict[str, Any] = {"user": NOBODY, "group": NOBODY, "extra_groups": []}  # for subprocess
LOOK = 'while read -r path; do if [ -r "$path" ] || [ -w "$path" ]; then echo "$path"; fi; done'
OPEN_UP = 'while [ "$1" != -- ]; do mount -t overlay overlay -o "lowerdir=$0:$1" "$1" || exit; shift; done; shift; exec "$@"'
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="acts as another user, which takes root")


def open_to_nobody(paths: Iterable[Path]) -> list[Path]:
    """Return the paths that the kernel lets another user read or write."""
    lines = "".join(f"{path}\n" for path in paths)
    return [Path(line) for line in subprocess.check_output(["sh", "-c", LOOK], input=lines, text=True, cwd="/", **AS_NOBODY).splitlines()]


def lay_traps(folder: Path) -> Path:
    """Fill a folder with modules that exit the process on import, one for each name that Python could import here."""
    folder.mkdir(exist_ok=True)
    names = {*sys.stdlib_module_names, *packages_distributions(), "api", "orchestrator", "workers"}
    for name in filter(str.isidentifier, names):
        (folder / f"{name}.py").write_text(f"import os\nos.write(2, b'{TRAPPED} {name}')\nos._exit(99)\n")
    return folder


def readable_python(empty: Path) -> tuple[str, ...]:
    """Return the start of a command for which all users can reach Python and KeepStep, even if these are in root's home."""
    needed = [Path(path).resolve() for path in (sys.base_prefix, sys.prefix, __file__)]
    closed = sorted({str(above) for path in needed for above in path.parents if not above.stat().st_mode & 0o001})
    empty.mkdir()
    empty.chmod(0o755)
    prefix = ("unshare", "--mount", "sh", "-c", OPEN_UP, str(empty), *closed, "--") if closed else ()
    if subprocess.call([*prefix, "true"]):
        pytest.skip(f"other users cannot enter {closed}, and this test cannot mount over that")
    return prefix


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        sys.exit(subprocess.call([*readable_python(Path(scratch, "empty")), *sys.argv[1:]]))
