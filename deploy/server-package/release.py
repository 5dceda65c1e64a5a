"""Build both wheels and the source archive into a folder.

Usage: ``python deploy/server-package/release.py dist``.

In a checkout, the extra ``server`` points to a path. Packages for other machines must name the
version instead, so we build from a copy.
"""

import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def build(output: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="keepstep-release-") as folder:
        copy = Path(shutil.copytree(ROOT, Path(folder, "keepstep"), ignore=_left_out))
        project = (copy / "pyproject.toml").read_text()
        pinned = f"keepstep-server=={tomllib.loads(project)['project']['version']}"
        (copy / "pyproject.toml").write_text(re.sub(r'keepstep-server @ [^"]+', pinned, project))
        hatchling = [sys.executable, "-m", "hatchling", "build", "-d", str(output.resolve())]
        subprocess.run(hatchling, cwd=copy, check=True)
        subprocess.run([*hatchling, "-t", "wheel"], cwd=copy / "deploy/server-package", check=True)


def _left_out(_: str, names: list[str]) -> list[str]:
    return [
        name
        for name in names
        if name in ("build", "dist", "__pycache__")
        or (name.startswith(".") and name != ".gitignore")
    ]


if __name__ == "__main__":
    build(Path(sys.argv[1]))
