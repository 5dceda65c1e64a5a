"""The Dockerfile and the compose file of deploy/containers."""

import json
import os
import re
import runpy
import shutil
import socket
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import requires
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement

from api.rest.routes import monitoring
from orchestrator.settings import ServerSettings
from tests.api.cli.calls import keepstep as run_keepstep

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "deploy/containers"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
(COMPOSE_SERVICE,) = yaml.safe_load((FOLDER / "compose.yaml").read_text())["services"].values()


def stages() -> dict[str, tuple[str, str]]:
    """The stages of the Dockerfile by name: base and instructions."""
    found = re.findall(r"^FROM (\S+) AS (\w+)\n(.*?)(?=^FROM|\Z)", (FOLDER / "Dockerfile").read_text(), re.MULTILINE | re.DOTALL)
    return {name: (base, text) for base, name, text in found}


def instructions(target: str) -> str:
    """Everything that ends up in an image, oldest first."""
    base, text = stages()[target]
    return instructions(base) + text if base in stages() else text


def installed_packages(extras: set[str]) -> Iterator[str]:
    """Yield the names of all packages that pip installs for KeepStep with these extras."""
    todo, seen = [("keepstep", frozenset(extras)), ("keepstep-server", frozenset())], set()
    while todo:
        name, wanted = todo.pop()
        if (name, wanted) in seen:
            continue
        seen.add((name, wanted))
        yield name
        project = PROJECT["project"]
        own = project["dependencies"] + [each for extra in wanted for each in project["optional-dependencies"].get(extra, [])]
        for requirement in map(Requirement, own if name == "keepstep" else requires(name) or []):
            if requirement.marker is None or any(requirement.marker.evaluate({"extra": extra}) for extra in wanted | {""}):
                todo.append((requirement.name.lower(), frozenset(requirement.extras)))


def test_only_workers_have_a_framework() -> None:
    extras = set(re.findall(r"requirements\.py (.*) >", instructions("package"))[0].split())
    assert extras == {"postgres", "s3", "notices"}
    assert "constraints.txt torch\n" in instructions("worker")
    assert not {"torch", "tensorflow", "jax"} & set(installed_packages(extras))
    assert "torch" not in instructions("server")


def test_images_are_pinned_and_run_without_root() -> None:
    bases = {base for base, _ in stages().values()} - stages().keys()
    tested = re.search(r"on Python (3\.\d+)\.", (ROOT / "constraints.txt").read_text())
    assert tested is not None
    assert len(bases) == 1
    assert re.fullmatch(rf"python:{re.escape(tested[1])}\.\d+-slim-\w+", *bases)
    for target in ("server", "worker", "gpu"):
        assert re.findall(r"^(?:USER|RUN) ?(\d*)", instructions(target), re.MULTILINE)[-1] == "1000"


def test_the_build_gets_every_source() -> None:
    wheel = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]
    sent = {line[1:] for line in (FOLDER / "Dockerfile.dockerignore").read_text().splitlines() if line.startswith("!")}
    files = {"pyproject.toml", "constraints.txt", PROJECT["project"]["readme"], *PROJECT["project"]["license-files"]}
    server = runpy.run_path(str(ROOT / "deploy/server-package/hatch_build.py"))["CONTENTS"]
    scripts = {"deploy/server-package", "deploy/containers/requirements.py", "deploy/containers/up.sh"}
    assert sent == {*wheel["packages"], *wheel["force-include"], *scripts, *server, *files}


def test_the_server_image_starts_a_command_that_exists() -> None:
    (command,) = re.findall(r"^CMD (.*)", instructions("server"), re.MULTILINE)
    _, *arguments = json.loads(command)
    assert run_keepstep(*arguments, "--help").returncode == 0


def test_the_compose_file_agrees_with_the_dockerfile_and_the_server() -> None:
    port = ServerSettings.model_fields["port"].default
    build = COMPOSE_SERVICE["build"]
    assert (FOLDER / build["context"] / build["dockerfile"]).resolve() == FOLDER / "Dockerfile"
    assert COMPOSE_SERVICE["image"] == f"keepstep-{build['target']}:{PROJECT['project']['version']}"
    assert f"ARG {build['args'][0]}\n" in instructions(build["target"])
    assert COMPOSE_SERVICE["ports"] == [f"127.0.0.1:{port}:{port}"]
    assert {name.removeprefix("KEEPSTEP_").lower() for name in COMPOSE_SERVICE["environment"]} <= ServerSettings.model_fields.keys()
    assert re.search(rf"http://127.0.0.1:{port}(/\w+)'", COMPOSE_SERVICE["healthcheck"]["test"][-1])[1] in {  # type: ignore[index]
        route.path
        for route in monitoring.router.routes  # type: ignore[attr-defined]
    }
    state = re.search(r"KEEPSTEP_STATE_DIR=(\S+)", instructions(build["target"]))
    assert state is not None
    assert COMPOSE_SERVICE["volumes"] == [f"state:{state[1]}"]


def test_the_gpu_variables_of_the_readme_configure_compose() -> None:
    """With the variables that the README sets."""
    if (compose := shutil.which("docker-compose")) is None:
        pytest.skip("docker-compose is not installed")
    (line,) = re.findall(r"^export (GPUS=.*)", (FOLDER / "README.md").read_text(), re.MULTILINE)
    variables = dict(each.split("=") for each in line.split())
    done = subprocess.run([compose, "config"], cwd=FOLDER, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    service = yaml.safe_load(done.stdout)["services"]["keepstep"]
    assert service["image"] == f"keepstep-{service['build']['target']}:{PROJECT['project']['version']}"
    assert "libibverbs" in instructions(service["build"]["target"])
    assert service["deploy"]["resources"]["reservations"]["devices"][0]["count"] == int(service["command"][-1]) == 8
    assert (int(service["shm_size"]), service["ulimits"]) == (420 << 30, {"memlock": -1})


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize(("options", "code"), [(["--port=0"], 0), (["--nodes=many"], 2)], ids=["SIGTERM", "the server ends"])
def test_the_container_runs_keepstep_down_before_it_ends(tmp_path: Path, options: list[str], code: int) -> None:
    """The server waits for a database that never answers."""
    with socket.create_server(("127.0.0.1", 0)) as database:
        database.settimeout(120)
        environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
            "KEEPSTEP_STATE_DIR": str(tmp_path),
            "KEEPSTEP_RAY_ADDRESS": "127.0.0.1:1",
            "KEEPSTEP_DATABASE_URL": f"postgresql://127.0.0.1:{database.getsockname()[1]}/silent",
        }
        container = subprocess.Popen(["sh", FOLDER / "up.sh", *options], env=environment, stdout=subprocess.PIPE, text=True)
        if code == 0:
            with database.accept()[0]:
                container.terminate()
                container.wait(120)
        assert "nothing is running" in container.communicate(timeout=120)[0]
        assert container.returncode == code


def test_the_guide_names_this_version() -> None:
    tags = re.findall(r"keepstep-\w+:(\S+)", (FOLDER / "README.md").read_text())
    assert set(tags) == {PROJECT["project"]["version"]}
