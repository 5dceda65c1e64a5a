"""Jobs with little or no YAML: commands in one string, numbers, `--set` and `keepstep run`."""

import io
import subprocess
import zipfile
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.commands.run import parse_gpus
from keepstep.client.errors import BadInput
from keepstep.launcher.command.command_line import SHELL, split_command
from orchestrator.jobs.rules.submission import derive_name, guess_framework
from tests.api.archives import zip_of
from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running


def submit_and_read_spec(server: Running, *arguments: str) -> tuple[dict[str, Any], str]:
    done = keepstep(arguments[0], "-d", *arguments[1:])
    assert done.returncode == 0, done.stderr
    return server.http.get(f"/api/v1/jobs/{done.stdout.strip()}").json()["spec"], done.stderr


@pytest.mark.parametrize(
    "text", ["a --lr=1e-3  007\n", "a 'b $c' \"d \\\" e\" f\\ g ''", "a \\\n  --b c#d x=[1,2] 'g\\\nh'", "a '{\"b\": 1}'"]
)
def test_a_simple_string_is_split_as_bash_would(text: str) -> None:
    printed = subprocess.run(["bash", "-c", f"printf '%s\\0' {text}"], capture_output=True, text=True, check=True).stdout
    assert split_command(text) == printed.split("\0")[:-1]


@pytest.mark.parametrize("text", ["a | b", "a && b", "a > b", "a $B", 'a "$B"', "a *.txt", "A=1 b", "a\nb", "a ~/b", "a # b", "exec a"])
def test_shell_syntax_gets_a_shell(text: str) -> None:
    assert split_command(text) == [*SHELL, text]


@pytest.mark.parametrize("text", ["false | cat", "false\ntrue"])
def test_the_shell_hides_no_failure(text: str) -> None:
    assert subprocess.run(split_command(text), check=False).returncode == 1


def test_numbers_stay_as_written(server: Running, tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    file.write_text("{name: a, framework: plain, priority: 7, command: [a, 1e-3, 0.10, 007, 1:30, no], env: {A: 3.10, B: 1_000}}")
    spec, _ = submit_and_read_spec(server, "submit", "-f", str(file))
    assert (spec["command"], spec["env"]) == (["a", "1e-3", "0.10", "007", "1:30", "no"], {"A": "3.10", "B": "1_000"})
    file.write_text('{"name": "a", "framework": "plain", "priority": 7, "command": ["a", 1e-3, 5], "env": {"A": 3.10}}')
    for spec in (
        submit_and_read_spec(server, "submit", "-f", str(file))[0],
        server.http.post("/api/v1/jobs", content=file.read_text()).json()["spec"],
    ):
        assert (spec["command"], spec["env"]) == (["a", "1e-3", "5"], {"A": "3.10"})


def test_set_changes_only_what_it_names(server: Running, tmp_path: Path) -> None:
    file = str(job_file(tmp_path, env={"OLD": None, "KEPT": "1"}, resources={"nodes": 2}, inputs={"a": "/x"}, outputs={"b": "y"}))
    settings = ["env.LR=1e-4", "env.OLD=null", "resources={memory_gb: 3}", "checkpoint.every_steps=5", "command=echo 'a: #b' 0.10"]
    settings += ["inputs.a=null", "outputs.b=null"]
    spec, _ = submit_and_read_spec(server, "submit", "-f", file, *(f"--set={setting}" for setting in settings))
    assert (spec["env"], spec["command"]) == ({"KEPT": "1", "LR": "1e-4"}, ["echo", "a: #b", "0.10"])
    assert (spec["resources"]["nodes"], spec["resources"]["memory_gb"], spec["checkpoint"]["every_steps"]) == (2, 3, 5)
    assert spec["inputs"] == spec["outputs"] == {}
    assert "env.NEW: does not exist" in keepstep("submit", "-f", file, "--set", "env.NEW=null").stderr
    assert "name.x: cannot be set" in keepstep("job", "plan", "-f", file, "--set", "name.x=1").stderr


@pytest.mark.slow
def test_run_uploads_the_folder_and_says_what_it_chose(server: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "code").mkdir()
    monkeypatch.chdir(tmp_path / "code")
    Path("train.py").write_text("import torch")
    spec, said = submit_and_read_spec(
        server, "run", "--nodes", "2", "--gpus", "H100:8", "--with", "datasets", "--", "python", "train.py", "--lr", "0.10"
    )
    assert "chose name=train, framework=pytorch, strategy=auto, resources.processes_per_node=8" in said
    assert (spec["name"], spec["framework"], spec["command"]) == ("train", "pytorch", ["python", "train.py", "--lr", "0.10"])
    assert [spec["resources"][name] for name in ("nodes", "gpus_per_node", "processes_per_node", "gpu_type")] == [2, 8, 8, ["H100"]]
    assert (spec["runtime"]["packages"], spec["runtime"]["inherit"], bool(spec["bundle"])) == (["datasets"], True, True)
    for options, strategy, ranks in (
        (["--framework=tensorflow", "--", "python"], "mirrored", 1),
        (["--framework=tensorflow", "--nodes=2", "--", "python"], "multi_worker_mirrored", 1),
        (["--set=resources.processes_per_node=2", "--", "python"], "auto", 2),
        (["--", "torchrun"], "ddp", 4),
        (["--", "torchrun", "--nproc-per-node=2"], "ddp", 2),
        (["--framework=plain", "--", "torchrun"], None, 1),
    ):
        spec, _ = submit_and_read_spec(server, "run", "--gpus=4", *options, "train.py")
        assert (spec["strategy"], spec["resources"]["processes_per_node"]) == (strategy, ranks)


@pytest.mark.parametrize(
    ("command", "name", "framework"),
    [
        ("python -u tune.py", "tune", "pytorch"),
        ("python -c 'from transformers import AutoModel'", "python", "pytorch"),
        ("python -c 'import torch, jax'", "python", "plain"),
        ("python -c 'import lightning; lightning.Fabric()'", "python", "pytorch"),
        ("python main.py", "main", "jax"),
        ("python -m lab", "lab", "jax"),
        (".venv/bin/python3.12 -m lab", "lab", "jax"),
        ("python -c 'import keras'", "python", "tensorflow"),
        ("python -c 'import torch, lab.readers'", "python", "pytorch"),
        ("python -c 'import torch, lab.model'", "python", "plain"),
        ("python -c 'import torch\nif 1: import jax'", "python", "plain"),
        ("python -c 'import lab.readers'", "python", "jax"),
        ("bash go.sh", "go", "plain"),
        ("python missing.py", "missing", "plain"),
    ],
)
def test_name_and_framework_follow_the_script(tmp_path: Path, command: str, name: str, framework: str) -> None:
    (tmp_path / "lab").mkdir()
    (tmp_path / "tune.py").write_text("from transformers import Trainer  # import jax")
    (tmp_path / "main.py").write_text("import transformers\nfrom lab import model")
    (tmp_path / "lab" / "__main__.py").write_text("from . import model")
    (tmp_path / "lab" / "readers.py").write_text("def read(): from . import model")
    (tmp_path / "lab" / "model.py").write_text("import main, jax.numpy")
    code = zipfile.Path(io.BytesIO(zip_of(*((str(file.relative_to(tmp_path)), file.read_bytes()) for file in tmp_path.rglob("*.py")))))
    assert derive_name(split_command(command)) == name
    assert guess_framework(split_command(command), code) == framework


def test_gpus_have_a_count_and_types() -> None:
    assert parse_gpus("H100,H200:8") == {"gpus_per_node": 8, "gpu_type": ["H100", "H200"]}
    assert parse_gpus("H100") == {"gpus_per_node": 1, "gpu_type": ["H100"]}
    for text in ("", "H100:", "8:H100", "-1", "0.5"):
        with pytest.raises(BadInput, match="--gpus: must be"):
            parse_gpus(text)
