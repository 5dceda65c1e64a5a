"""The wheel holds everything that KeepStep needs, so it works without the repository."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with the files of the wheel."""
    folder = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder)]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    (wheel,) = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder / "site")
    return folder / "site"


def python(installed: Path, code: str) -> str:
    env = {name: value for name, value in os.environ.items() if not name.startswith("KEEPSTEP_")} | {"PYTHONPATH": str(installed)}
    done = subprocess.run([sys.executable, "-P", "-c", code], cwd=installed, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_only_our_packages_are_installed(installed: Path) -> None:
    assert {path.name for path in installed.iterdir() if path.suffix != ".dist-info"} == {"api", "keepstep", "orchestrator", "workers"}


def test_the_demo_has_its_example(installed: Path) -> None:
    found = Path(python(installed, "from api.cli.demo import EXAMPLE; print(EXAMPLE)").strip())
    assert found.is_relative_to(installed)
    assert {path.name for path in found.parent.iterdir()} == {path.name for path in (ROOT / "examples" / "shakespeare").iterdir()}


def test_it_can_create_the_database(installed: Path, tmp_path: Path) -> None:
    arguments = ["keepstep", "db", "upgrade", "--state-dir", str(tmp_path / "state")]
    code = f"import sys; sys.argv = {arguments}; from api.cli.main import main; main()"
    assert "upgraded the database" in python(installed, code)


def test_the_pages_have_their_templates_and_static_files(installed: Path) -> None:
    for folder in ("api/pages/templates", "api/pages/static"):
        assert {path.name for path in (installed / folder).rglob("*")} == {path.name for path in (ROOT / folder).rglob("*")}
