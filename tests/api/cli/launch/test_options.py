"""From the command line and the scheduler's variables to the job spec."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from api.cli.launch.allocation import read_allocation
from api.cli.launch.job_start import build_spec
from api.cli.launch.options import parse_options
from keepstep.client.errors import BadInput
from orchestrator.jobs.spec.job_spec import JobSpec

pytestmark = pytest.mark.usefixtures("project")
SRUN_ON_THREE_NODES = {
    "SLURM_JOB_ID": "7",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NUM_NODES": "3",
    "SLURM_STEP_NUM_TASKS": "3",
    "SLURM_NODEID": "1",
    "SLURM_PROCID": "1",
}


def spec_of(line, gpus=0):
    options = parse_options(shlex.split(line))
    return JobSpec.model_validate(build_spec(options, read_allocation(options), "run", gpus))


def allocation_of(line):
    return read_allocation(parse_options(shlex.split(line)))


@pytest.fixture
def set_variables(monkeypatch):
    return lambda **variables: [monkeypatch.setenv(name, value) for name, value in variables.items()]


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("train.py --name x --resume --n 3 -m", "python train.py --name x --resume --n 3 -m"),
        ("--nproc_per_node=2 --standalone -- train.py -- a", "python train.py -- a"),
        ("--nproc 2 -m package.train --lr 1", "python -m package.train --lr 1"),
        ("--no-python bash run.sh", "bash run.sh"),
        ("-- python3 -u train.py", "python -u train.py"),
        ("-- 'python train.py | tee log'", "bash -eo pipefail -c 'python train.py | tee log'"),
    ],
)
def test_the_words_after_the_script_are_its_own(line, command):
    assert spec_of(line).command == tuple(shlex.split(command))


@pytest.mark.slow
def test_each_option_of_torchrun_is_known(capsys):
    from torch.distributed.run import get_args_parser

    names = [name for action in get_args_parser()._actions[1:] for name in action.option_strings]
    names = [name for name in names if "virtual" not in name and "completion" not in name]
    switches = {name for action in get_args_parser()._actions if action.nargs == 0 for name in action.option_strings}
    for name in names:
        assert parse_options([name, *([] if name in switches else ["1"]), "train.py"]).command[-1] == "train.py"


@pytest.mark.parametrize(
    ("line", "gpus", "ranks", "job_gpus"),
    [("train.py", 8, 1, 1), ("--nproc-per-node gpu train.py", 4, 4, 4), ("--nproc-per-node 4 train.py", 0, 4, 0), ("-- ./run", 8, 1, 8)],
)
def test_ranks_and_gpus_follow_the_options(line, gpus, ranks, job_gpus):
    resources = spec_of(line, gpus).resources
    assert (resources.processes_per_node, resources.gpus_per_node) == (ranks, job_gpus)


def test_only_the_form_of_torchrun_makes_a_single_rank_distributed():
    assert (spec_of("train.py").strategy, spec_of("-- python train.py").strategy) == ("ddp", "auto")


def test_an_option_wins_over_its_variable(set_variables):
    set_variables(PET_NPROC_PER_NODE="4", PET_MAX_RESTARTS="3")
    spec = spec_of("--max-restarts 1 train.py")
    assert (spec.resources.processes_per_node, spec.in_place.restarts) == (4, 1)


def test_the_python_is_the_one_on_the_path(project, set_variables):
    python = project / "python"
    python.symlink_to("/bin/true")
    set_variables(PATH=f"{project}:{os.environ['PATH']}")
    assert parse_options(["train.py"]).python == str(python)


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("", "name a script"),
        ("missing.py", "missing.py does not exist"),
        ("--name ../up train.py", "--name"),
        ("--nproc-per-node gpu train.py", "shows no GPU"),
        ("--nnodes 2 train.py", "--rdzv-endpoint"),
        ("--set command=x train.py", "command"),
        ("--set secrets.HF_TOKEN train.py", "inherit your variables"),
        ("--set env={A:1} train.py", "inherit your variables"),
    ],
)
def test_a_mistake_is_named(line, named):
    with pytest.raises(BadInput, match=named):
        spec_of(line)


def test_srun_needs_no_options(set_variables):
    set_variables(**SRUN_ON_THREE_NODES)
    assert (spec_of("train.py").resources.nodes, allocation_of("train.py").index) == (3, 1)


def test_nodes_beyond_nnodes_are_spares(set_variables):
    set_variables(**SRUN_ON_THREE_NODES)
    resources = spec_of("--nnodes 1:2 train.py").resources
    assert (resources.min_nodes, resources.nodes, resources.spare_nodes) == (1, 2, 1)


def test_a_task_per_gpu_is_refused(set_variables):
    set_variables(**SRUN_ON_THREE_NODES | {"SLURM_STEP_NUM_TASKS": "24"})
    with pytest.raises(BadInput, match="--ntasks-per-node=1"):
        allocation_of("train.py")


def test_standalone_tasks_of_srun_train_separately(set_variables):
    set_variables(**SRUN_ON_THREE_NODES)
    allocation = allocation_of("--standalone train.py")
    assert (allocation.group, allocation.task) == ("", "1")


def test_the_pods_of_kubeflow_form_one_group(set_variables):
    set_variables(PET_NNODES="2", PET_MASTER_ADDR="job-node-0-0.job", PET_MASTER_PORT="29500", PET_NODE_RANK="0")
    first = allocation_of("train.py")
    set_variables(PET_NODE_RANK="1")
    second = allocation_of("train.py")
    assert first.group == second.group != ""
    assert (first.index, second.index) == (0, 1)


def test_the_recipe_for_skypilot_names_the_first_node(set_variables):
    page = (Path(__file__).parents[4] / "deploy/README.md").read_text()
    recipe = yaml.safe_load(page.split("## SkyPilot")[1].split("```")[1].removeprefix("yaml"))
    set_variables(SKYPILOT_NUM_NODES="2", SKYPILOT_NODE_RANK="1", SKYPILOT_NODE_IPS="first\nsecond")
    line = subprocess.check_output(["bash", "-c", f'cd() {{ :; }}; keepstep() {{ echo "${{@:2}}"; }}; {recipe["run"]}'], text=True)
    allocation = allocation_of(line)
    assert (allocation.group.split()[0], allocation.index) == ("first", 1)


def test_other_scripts_and_names_at_one_endpoint_are_other_groups_but_other_arguments_are_not():
    lines = ["train.py --out a", "train.py --out b", "-m evaluate", "--name other train.py"]
    groups = [allocation_of(f"--nnodes 2 --rdzv-endpoint first:1 {line}").group for line in lines]
    assert groups[0] == groups[1]
    assert len(set(groups)) == 3


def test_a_python_that_is_too_old_is_refused_unless_a_shell_may_choose_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (old := tmp_path / "old-python").write_text(f'#!/bin/sh\nexec {sys.executable} -c "import sys; sys.version_info = (3, 9); $2"')
    old.chmod(0o755)
    monkeypatch.setenv("PYTHON_EXEC", str(old))
    with pytest.raises(BadInput, match=r"needs Python 3\.10 or newer"):
        parse_options(["-m", "train"])
    assert parse_options(["--", "bash", "run.sh"]).python == sys.executable
