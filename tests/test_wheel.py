"""The wheels hold everything that KeepStep needs, and the light one works without the other."""

import os
import subprocess
import sys
import tomllib
import zipfile
from importlib.metadata import Distribution, distribution
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from uv import find_uv_bin

from keepstep.cli.main import SERVER_COMMANDS
from keepstep.frameworks.registry import SUPPORTED, TESTED, find_untested_libraries
from keepstep.frameworks.site.sitecustomize import PATH_LINE
from keepstep.run.api import NOTHING_SAVED
from keepstep.system.xxh3 import LIBRARY

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
MAIN = "from keepstep.cli.main import main; main()"


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with the files of each wheel, in ``keepstep`` and ``keepstep_server``."""
    folder = tmp_path_factory.mktemp("wheels")
    subprocess.run([sys.executable, ROOT / "deploy/server-package/release.py", folder], check=True, capture_output=True)
    for wheel in folder.glob("*.whl"):
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(folder / wheel.name.partition("-")[0])
    return folder


def metadata(folder: Path) -> Distribution:
    return Distribution.at(next(folder.glob("*.dist-info")))


def dependencies(package: Distribution) -> dict[str, Distribution]:
    """Return all that pip installs with the package, without extras."""
    found: dict[str, Distribution] = {}
    for requirement in map(Requirement, package.requires or ()):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            found |= {canonicalize_name(requirement.name): (needed := distribution(requirement.name))} | dependencies(needed)
    return found


@pytest.fixture(scope="module")
def light(wheels: Path) -> Path:
    """Return a folder with the light wheel's dependencies and nothing else."""
    (folder := wheels / "dependencies").mkdir()
    for package in dependencies(metadata(wheels / "keepstep")).values():
        for top in {file.parts[0] for file in package.files or ()} - {"..", "__pycache__"}:
            (folder / top).symlink_to(str(package.locate_file(top)))
    return folder


def python(path: list[Path], *arguments: str, code: int = 0) -> str:
    """Run Python with ``path`` first. Leave out the installed packages if it has its own."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("KEEPSTEP_")}
    env["PYTHONPATH"] = os.pathsep.join(map(str, path))
    command = [sys.executable, "-P", *["-S"] * (path[-1].name == "dependencies"), "-c", *arguments]
    done = subprocess.run(command, cwd=path[0], env=env, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def test_each_wheel_has_its_packages(wheels: Path) -> None:
    names = [{path.name for path in (wheels / one).iterdir() if path.suffix != ".dist-info"} for one in ("keepstep", "keepstep_server")]
    assert names == [{"keepstep", "keepstep-hooks.pth"}, {"api", "orchestrator", "workers"}]
    assert (wheels / "keepstep/keepstep-hooks.pth").read_text() == PATH_LINE
    assert (wheels / "keepstep/keepstep/py.typed").exists()


def test_the_wheels_need_each_other_in_the_same_version(wheels: Path) -> None:
    client, server = metadata(wheels / "keepstep"), metadata(wheels / "keepstep_server")
    assert f"keepstep-server=={server.version}; extra == 'server'" in (client.requires or ())
    assert f"keepstep=={client.version}" in (server.requires or ())


def test_nothing_that_users_install_has_a_cap(wheels: Path) -> None:
    for needed in map(Requirement, metadata(wheels / "keepstep").requires or ()):
        if not any(f'"{extra}"' in str(needed.marker) for extra in ("server", "dev", "docs", "bench")):
            assert [bound.operator for bound in needed.specifier] == [">="], needed


def test_the_light_package_stays_light(wheels: Path) -> None:
    packages = dependencies(metadata(wheels / "keepstep"))
    assert len(packages) + 1 <= 20, sorted(packages)
    assert sum(file.size or 0 for package in packages.values() for file in package.files or ()) < 90e6


def test_the_light_package_trains_and_has_the_commands_of_the_client(wheels: Path, light: Path) -> None:
    path = [wheels / "keepstep", light]
    script = "import keepstep; run = keepstep.start(); run.restore(data=keepstep.data.Batches(8, 2)); run.step(); print(run.steps)"
    assert python(path, f"{script}; import keepstep.client.submission.job_file, keepstep.cli.spec_overrides") == f"1\n{NOTHING_SAVED}\n"
    assert "submit" in python(path, MAIN, "--help")
    assert "Install keepstep[server]" in python(path, MAIN, "up", code=2)


def test_the_server_adds_its_commands_and_can_create_the_database(wheels: Path, tmp_path: Path) -> None:
    path = [wheels / "keepstep", wheels / "keepstep_server"]
    assert "upgraded the database" in python(path, MAIN, "db", "upgrade", "--state-dir", str(tmp_path / "state"))
    listed = python(path, MAIN, "--help").partition("Jobs:")[2]
    assert set(SERVER_COMMANDS) - {"head", "worker"} <= {line.split()[0] for line in listed.splitlines() if line}


COUNTS = """
import keepstep, numpy, os
run = keepstep.start()
total = run.restore(total=numpy.zeros(1)).total
while run.steps < 5:
    if run.steps == 3 and os.environ["KEEPSTEP_GENERATION"] == "0":
        os.kill(os.getpid(), 9)
    total += 1
    run.step()
print(total)
"""


@pytest.mark.exhaustive
@pytest.mark.cluster
def test_an_installed_tool_protects_a_training_in_a_python_with_nothing_of_keepstep(wheels: Path, tmp_path: Path) -> None:
    uv, training = find_uv_bin(), tmp_path / "training"
    if subprocess.run([uv, "venv", "-q", "--no-python-downloads", "-p", "3.12", training], check=False).returncode:
        pytest.skip("needs Python 3.12")
    subprocess.run([uv, "pip", "install", "-q", "-p", training, "numpy"], check=True)
    places = {"UV_TOOL_DIR": str(tmp_path / "tools"), "UV_TOOL_BIN_DIR": str(tmp_path / "bin")}
    install = [uv, "tool", "install", "-q", "--python", sys.executable, "--find-links", wheels]
    subprocess.run([*install, f"{next(wheels.glob('keepstep-*.whl'))}[server]"], env=os.environ | places, check=True)
    (tmp_path / "train.py").write_text(COUNTS)
    (tmp_path / LIBRARY).touch()  # it hides the system's
    env = {"PATH": f"{tmp_path}/bin:{training}/bin:/usr/bin:/bin", "HOME": str(tmp_path), "LD_LIBRARY_PATH": str(tmp_path)}
    command = ["keepstep", "launch", "--", "python", "train.py"]
    first, second = (subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False) for _ in range(2))
    assert (first.returncode, first.stdout) == (0, "[5.]\n"), first.stderr
    assert "Resumed at step" in first.stderr
    assert "has already finished" in second.stderr


def test_the_demo_has_its_example(wheels: Path) -> None:
    found = Path(python([wheels / "keepstep_server"], "from api.cli.demo import EXAMPLE; print(EXAMPLE)").strip())
    assert found.is_relative_to(wheels)
    assert names_below(found.parent) == names_below(ROOT / "examples" / "word_spaces")


def test_the_pages_have_their_templates_and_static_files(wheels: Path) -> None:
    for folder in ("api/pages/templates", "api/pages/static"):
        assert names_below(wheels / "keepstep_server" / folder) == names_below(ROOT / folder)


def names_below(folder: Path) -> set[str]:
    return {path.name for path in folder.rglob("*") if "__pycache__" not in path.parts}


@pytest.mark.parametrize("module", [module for module in TESTED if module != "deepspeed"])  # it has no extra; tests/stacks checks it
def test_the_extras_begin_at_the_oldest_version_and_we_test_with_the_preferred_one(module: str) -> None:
    name, (major, minor) = module.replace("_", "-"), map(int, TESTED[module].split("."))
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    ranges = {each for extra in extras.values() for each in extra if each.startswith(f"{name}>")}
    assert ranges == {f"{name}>={SUPPORTED[module][0]}"}
    assert f"\n{name}=={major}.{minor}." in (ROOT / "constraints.txt").read_text()


@pytest.mark.parametrize(("version", "warns"), [("2.6.6", False), ("2.6", False), ("2.60.0", True), ("2.5.1+cpu", False), ("2.4", True)])
def test_another_version_gets_a_warning(monkeypatch: pytest.MonkeyPatch, version: str, warns: bool) -> None:
    monkeypatch.setitem(sys.modules, "pytorch_lightning", SimpleNamespace(__version__=version))
    monkeypatch.delitem(sys.modules, "keepstep.integrations.lightning.callback", raising=False)
    assert [*find_untested_libraries()] == []
    monkeypatch.setitem(sys.modules, "keepstep.integrations.lightning.callback", SimpleNamespace())
    assert [f"uses pytorch_lightning {version}, but" in text for text in find_untested_libraries()] == [True] * warns
