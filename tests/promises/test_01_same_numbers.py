"""Promise 1: what runs without KeepStep runs with it, with the same numbers. A script that would be saved wrongly is stopped."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.promises.bare import train_bare
from tests.promises.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_script_for_torchrun_has_the_weights_of_a_bare_run(cluster: Cluster) -> None:
    job = cluster.submit("torchrun --nproc-per-node 2 for_torchrun.py", framework="pytorch")

    assert job.finish() == train_bare("python for_torchrun.py", ranks=2)
    assert job.incidents() == []


def test_arguments_arrive_unchanged(cluster: Cluster) -> None:
    arguments = ["a b", "{'k':{'n':1}}", "", "--x=$HOME", "é\n", "*", '"', "\\", "训练🚀"]
    job = cluster.submit(["python", "-c", "import json, sys; print(json.dumps(sys.argv[1:]))", *arguments])

    job.wait_for_state("SUCCEEDED")
    assert json.dumps(arguments) in job.log()


def test_a_job_gets_the_files_that_git_would_clone(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / ".gitignore").write_text(".env\nlog*\n")
    project = tmp_path / "project"
    project.mkdir()
    (project / ".env").write_text("PASSWORD=secret")
    (project / "logic.py").touch()
    (project / "train.py").write_text("import os, logic; print('has .env:', os.path.exists('.env'))")
    subprocess.run("git init -q && git add -f project/logic.py", shell=True, cwd=tmp_path, check=True)

    assert "has .env: False" in cluster.run("run -- python train.py", cwd=project)


def test_a_script_that_would_be_saved_wrongly_stops_with_the_remedy(cluster: Cluster) -> None:
    spec = {"framework": "tensorflow", "strategy": "parameter_server", "roles": {"worker": 1}}
    job = cluster.submit("python with_parameter_servers.py unbuilt", **spec)

    assert "optimizer.build(" in job.wait_for_state("FAILED")["message"]
    assert job.steps() == []
