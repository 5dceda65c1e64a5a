"""The light package works with other versions of Python and of its dependencies, and on a simulated macOS and Windows."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file
from uv import find_uv_bin

from tests.api.conftest import Running
from tests.api.job_files import job_with_outputs
from tests.api.server_state import store_checkpoints

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]


def run_on_laptop(python: str, system: str, commands: dict[str, str], framework: str = "numpy") -> dict[str, Any]:
    words = json.dumps({name: command.split() for name, command in commands.items()})
    command = [python, "-m", "tests.api.client.laptop", system, words, framework]
    done = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def check_client(python: str, system: str, server: Running, folder: Path) -> None:
    job = job_with_outputs(server, {"deep/w": b"weights"}).name
    store_checkpoints(server, job, [10], 3)
    (code := folder / "code").mkdir()
    spec = json.dumps({"name": "remote", "framework": "plain", "command": 'python "train.py"', "working_dir": "."})
    for name, text in {"job.json": spec, "train.py": "", ".gitignore": "*.log", "old.log": "x"}.items():
        (code / name).write_text(text)
    commands = {name: f"{name} {job}" for name in ("get", "events", "logs", "job files")} | {
        "help": "run --help",
        "submit": f"submit -d -f {code}/job.json --set env.LR=1e-4",
        "run": "run -d --set working_dir=null ls -l",
        "ls": "ls",
        "download": f"download {job} model -o {folder}/got",
        "export": f"job checkpoints export {job} --part w -o {folder}/w.safetensors",
        "mistake": "ls --json --limit many",
        "exec": f"job exec {job} true",
    }
    results = run_on_laptop(python, system, commands)
    assert {name: code for name, (code, _) in results.items() if code} == {"mistake": 2, "exec": 2}, results
    assert json.loads(results["mistake"][1])["detail"].startswith("--limit: ")
    assert "remote" in results["ls"][1]
    assert (folder / "got/deep/w").read_bytes() == b"weights"
    assert load_file(folder / "w.safetensors")["w"].tolist() == [10, 11, 12]


@pytest.mark.exhaustive
@pytest.mark.parametrize("system", ["macos", "windows"])
def test_the_client_needs_nothing_of_linux(server: Running, tmp_path: Path, system: str) -> None:
    check_client(sys.executable, system, server, tmp_path)


def test_a_download_on_windows_stays_in_its_folder(server: Running, tmp_path: Path) -> None:
    (tmp_path / "got").mkdir()
    (tmp_path / "got/deep").symlink_to(tmp_path)
    jobs = {name: job_with_outputs(server, {name: b"x"}).name for name in ("C:/w", "deep/w")}
    results = run_on_laptop(sys.executable, "windows", {name: f"download {job} model -o {tmp_path}/got" for name, job in jobs.items()})
    assert "Windows does not allow the name 'C:/w'" in results["C:/w"][1]
    assert "a link leads" in results["deep/w"][1]


@pytest.mark.exhaustive
@pytest.mark.parametrize("framework", ["torch", "tensorflow", "jax"])
def test_each_framework_trains_alone_on_windows(framework: str) -> None:
    run_on_laptop(sys.executable, "windows", {}, framework)


@pytest.mark.exhaustive
@pytest.mark.skipif(not shutil.which("micromamba"), reason="gets other Pythons with micromamba")
@pytest.mark.parametrize(
    ("version", "choice"),
    [
        ("3.10", "--resolution=lowest-direct"),
        ("3.12", "typer==0.25.*"),
        ("3.15", "--resolution=highest"),
    ],
)
def test_the_bounds_of_the_dependencies_are_true(server: Running, tmp_path: Path, version: str, choice: str) -> None:
    create = ["micromamba", "create", "--quiet", "--yes", "--no-pyc", "--override-channels", "--channel", "conda-forge"]
    subprocess.run([*create, "--prefix", tmp_path / "env", f"python={version}"], check=True)
    python = str(tmp_path / "env/bin/python")
    subprocess.run([find_uv_bin(), "pip", "install", "--quiet", "--python", python, "-r", ROOT / "pyproject.toml", choice], check=True)
    check_client(python, "linux", server, tmp_path)
