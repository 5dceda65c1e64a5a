"""`torchrun`, `accelerate launch` and `deepspeed` in a command become ranks, or an error that says what to change."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from keepstep.client.errors import BadInput
from keepstep.client.submission import job_file
from keepstep.launcher.command.command_line import ACCELERATE, TOOLS, rank_command
from keepstep.launcher.preload.launch_settings import apply_launch
from keepstep.protocol.messages import LauncherConfig
from tests.workers.local_ranks import ranked

CONFIGS = {
    "fsdp.yaml": "{distributed_type: FSDP, num_processes: 4, num_machines: 2, mixed_precision: bf16, fsdp_config: {fsdp_version: 2}}",
    "zero.yaml": """{distributed_type: DEEPSPEED, num_processes: 4, num_machines: 2,
        deepspeed_config: {zero_stage: 3, gradient_accumulation_steps: 5}}""",
    "eight.yaml": "{distributed_type: MULTI_GPU, num_processes: 8, num_machines: 2}",
}


@pytest.fixture
def accelerate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("accelerate.commands.launch")  # once, instead of in each fork
    monkeypatch.setattr("accelerate.commands.launch.default_config_file", "accelerate/default_config.yaml")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {"PATH": os.environ["PATH"], "OMP_NUM_THREADS": "1"})
    monkeypatch.setattr(sys, "path", sys.path.copy())
    for name, text in CONFIGS.items():
        Path(name).write_text(text)


def launch_problem(command: str, gpus: int = 2) -> str | None:
    return apply_launch(LauncherConfig("pytorch", command.split(), "", "", nodes=2, processes_per_node=2, gpus_per_node=gpus))


@pytest.mark.parametrize(
    ("command", "of_rank"),
    [
        ("torchrun --standalone --nproc_per_node 2 a.py --nnodes 3", "python a.py --nnodes 3"),
        ("python -u -m torch.distributed.run --rdzv-id=1 -m lab.train", "python -m lab.train"),
        ("torchrun --no-python -- ./run.sh x", "./run.sh x"),
        ("accelerate launch --multi-gpu --config_file c.yaml a.py -m", "python a.py -m"),
        ("deepspeed --num_gpus=2 a.py --deepspeed z.json", "python a.py --local_rank=1 --deepspeed z.json"),
        ("deepspeed --no_local_rank a.py", "python a.py"),
        ("python torchrun.py", "python torchrun.py"),
    ],
)
def test_a_rank_runs_the_command_without_its_launch_tool(command: str, of_rank: str) -> None:
    assert rank_command("transformers", command.split(), 1) == of_rank.split()
    assert rank_command("plain", command.split(), 1) == command.split()


@pytest.mark.usefixtures("accelerate")
@pytest.mark.parametrize(
    ("command", "gpus", "words"),
    [
        ("torchrun --nproc-per-node 8 a.py", 2, "8 per node, but resources.processes_per_node is 2"),
        ("torchrun --nnodes 3:4 a.py", 2, "is 3:4, but resources.nodes is 2"),
        ("torchrun --numa-binding node a.py", 2, "has no --numa-binding"),
        ("torchrun --nnodes", 2, "names no script"),
        ("deepspeed a.py", 4, "4 per node"),
        ("accelerate launch a.py", 4, "4 per node"),
        ("accelerate launch --num_processes 5 a.py", 2, "a multiple of resources.nodes = 2"),
        ("accelerate launch --config_file eight.yaml a.py", 2, "4 per node"),
        ("accelerate launch --config_file gone.yaml a.py", 2, "gone.yaml"),
        ("accelerate launch --config_file fsdp.yaml a.py", 0, "turns off without GPUs"),
        ("accelerate launch --config_file zero.yaml a.py", 0, "DS_ACCELERATOR: cpu"),
        ("accelerate launch --mixed_precision fp7 a.py", 2, "invalid choice"),
        ("accelerate launch --gpu_ids 4,5 a.py", 2, "remove gpu_ids"),
        ("accelerate launch --num_cpu_threads_per_process 3 a.py", 2, "OMP_NUM_THREADS: 3"),
        ("accelerate launch --tpu a.py", 2, "TPUs"),
    ],
)
def test_launch_options_that_do_not_fit_the_job_are_refused(command: str, gpus: int, words: str) -> None:
    assert words in str(launch_problem(command, gpus))


@pytest.mark.usefixtures("accelerate")
@pytest.mark.parametrize(
    ("command", "variables"),
    [
        ("torchrun --nnodes 1:4 --nproc-per-node gpu", ""),
        ("accelerate launch --mixed_precision fp16", "ACCELERATE_MIXED_PRECISION=fp16"),
        ("accelerate launch --config_file eight.yaml --num_processes 4", "ACCELERATE_MIXED_PRECISION=no"),
        ("accelerate launch --config_file fsdp.yaml", "ACCELERATE_USE_FSDP=true FSDP_VERSION=2 ACCELERATE_MIXED_PRECISION=bf16"),
        ("accelerate launch --config_file zero.yaml", "ACCELERATE_DEEPSPEED_ZERO_STAGE=3 ACCELERATE_GRADIENT_ACCUMULATION_STEPS=5"),
    ],
)
def test_settings_become_variables(command: str, variables: str) -> None:
    assert launch_problem(f"{command} a.py") is None
    assert set(variables.split()) <= {f"{name}={value}" for name, value in os.environ.items()}
    assert "MASTER_PORT" not in os.environ


@pytest.mark.usefixtures("accelerate")
def test_settings_that_would_not_reach_all_ranks_are_refused() -> None:
    os.environ["HF_HOME"] = "."
    os.renames("fsdp.yaml", "accelerate/default_config.yaml")
    command = "accelerate launch a.py"
    assert "pass it with --config_file" in str(launch_problem(command))
    for form in (command, command.split()):
        with pytest.raises(BadInput, match="pass it with --config_file"):
            job_file.read_job_file({"framework": "transformers", "command": form})
    for other in ("accelerate launch --config-file c.yaml a.py", "torchrun a.py", "", None):
        job_file.read_job_file({"framework": "transformers", "command": other})
    assert launch_problem("deepspeed a.py") is None
    Path(".deepspeed_env").write_text("NCCL_IB_DISABLE=1")
    assert "move its variables to `env`" in str(launch_problem("deepspeed a.py"))


def test_we_know_which_options_of_accelerate_take_no_value() -> None:
    actions = pytest.importorskip("accelerate.commands.launch").launch_command_parser()._actions
    switches = {name.lstrip("-").replace("-", "_") for action in actions if action.nargs == 0 for name in action.option_strings}
    assert switches - {"h", "help"} <= set(TOOLS[ACCELERATE].switches.split())  # it also has those of older versions


TRAINS = """
import torch, transformers
class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}
arguments = transformers.TrainingArguments("out", max_steps=3, save_strategy="no")
trainer = transformers.Trainer(Model(2, 1), arguments, train_dataset=[{"x": torch.ones(2)}] * 8)
trainer.train()
print("precision", trainer.accelerator.mixed_precision)
"""


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_trainer_in_a_shell_script_gets_the_settings_and_the_callback(tmp_path: Path) -> None:
    async def case() -> None:
        command = ("accelerate", "launch", "--mixed_precision=bf16", "--no_python", "bash", "-c", f"{sys.executable} case.py; exit $?")
        async with ranked(tmp_path, TRAINS, command=command, framework="transformers") as one:
            (report,) = await one.all_ended()
            assert (report.exit_code, report.reports_steps, report.step) == (0, True, 3), one.log(0)
            assert "precision bf16" in one.log(0)

    asyncio.run(case())
