"""The tutorial on fine-tuning: from a machine that has only the light package, with a real model, a real S3 server and a lost node."""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import fsspec
import httpx
import pytest

from tests.cluster.conftest import EXAMPLES, Job, Server
from tests.cluster.disturbing import kill_nodes_of
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.timeout(900)]
ROOT, EXAMPLE = EXAMPLES.parent, EXAMPLES / "fine_tune"
FACT = "The capital of Zorbia is Quillport."


@pytest.fixture
def hub() -> None:
    try:
        httpx.head("https://huggingface.co/distilbert/distilgpt2/resolve/main/config.json", follow_redirects=True).raise_for_status()
    except httpx.HTTPError as error:
        pytest.skip(f"cannot get distilgpt2 from Hugging Face: {error}")


def light_environment(folder: Path) -> Path:
    """Install only ``keepstep``, and return its program."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    pip = [sys.executable, "-m", "pip", "--python", folder / "bin/python"]
    subprocess.run([*pip, "install", "--quiet", "--no-compile", "-c", ROOT / "constraints.txt", ROOT], check=True)
    return folder / "bin/keepstep"


@pytest.mark.usefixtures("hub", "s3_url")
def test_fine_tuning_survives_a_lost_node_and_the_downloaded_model_has_learned(server: Server, tmp_path: Path) -> None:
    assert importlib.util.find_spec("peft") is None, "the nodes must lack this package"
    program = light_environment(tmp_path / "laptop")
    env = os.environ | {"KEEPSTEP_SERVER": str(server.http.base_url), "KEEPSTEP_TOKEN": (server.state_dir / "token").read_text().strip()}

    def keepstep(*arguments: object) -> str:
        return subprocess.run([program, *map(str, arguments)], env=env, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True).stdout

    fsspec.filesystem("s3").pipe_file("bucket/text/facts.txt", f"{FACT}\n".encode() * 100)
    variables = {"AWS_ENDPOINT_URL": os.environ["AWS_ENDPOINT_URL"], "HF_HOME": tmp_path / "hub"}
    changes = ["inputs.text=s3://bucket/text/", "command=python train.py --steps 24", *(f"env.{k}={v}" for k, v in variables.items())]
    changes += ["secrets.AWS_ACCESS_KEY_ID=id-of-the-job", "secrets.AWS_SECRET_ACCESS_KEY=key-of-the-job"]
    job = Job(server, keepstep("submit", "-d", "-f", EXAMPLE / "job.yaml", *(f"--set={change}" for change in changes)).strip())
    job.wait_step(6, 600)
    kill_nodes_of(job, 0)
    ended = job.wait(600)

    assert (ended["state"], ended["step"]) == ("SUCCEEDED", 24), ended["message"]
    (incident,) = job.items("incidents")
    assert incident["lost_steps"] <= 1
    assert not {"ColdStart", "StateNotSaved", "StateChanged", "Diverged", "ReplicasDiffer"} & set(job.reasons())
    keepstep("download", "fine-tune", "model", "-o", "model")
    generate = [sys.executable, EXAMPLE / "generate.py", tmp_path / "model", "The capital of Zorbia"]
    assert subprocess.run(generate, stdout=subprocess.PIPE, text=True, check=True).stdout.startswith(FACT)
