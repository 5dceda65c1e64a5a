"""Print what KeepStep's two packages depend on, so that an image can install it before the code.

Usage: ``requirements.py [EXTRA ...]``.
"""

import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def list_requirements(extras: list[str]) -> list[str]:
    client = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    server = tomllib.loads((ROOT / "deploy/server-package/pyproject.toml").read_text())["project"]
    requirements = client["dependencies"] + server["dependencies"]
    requirements.remove(f"keepstep=={client['version']}")
    for extra in extras:
        requirements += client["optional-dependencies"][extra]
    return sorted(requirements)


if __name__ == "__main__":
    print(*list_requirements(sys.argv[1:]), sep="\n")
