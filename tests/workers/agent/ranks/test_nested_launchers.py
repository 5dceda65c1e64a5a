"""Launchers inside a job: they start the job's ranks, or train without snapshots. Two processes never share one rank's state."""

import asyncio
import math
import sys
from functools import partial
from pathlib import Path

import pytest

from keepstep.launcher.command.command_line import split_command
from keepstep.protocol.rank_config import RankPosition
from keepstep.run.claim import find_rank_mismatch
from tests.workers.agent.ranks.shell_jobs import run_job
from tests.workers.local_ranks import ranked
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.rank_progress import mark_ended_if_raised
from workers.policy.diagnosis.verdict import judge_failure

STARTS = "import keepstep\nrun = keepstep.start('plain')\nprint('started', run.rank, 'of', run.world_size, flush=True)\n"
FORKS = """
import os, time, keepstep
if os.fork() == 0:
    os.environ.update(VARIABLES)
keepstep.start("plain")
time.sleep(600)
"""
# Its last process is killed once, after step 3. The restart repeats that step to verify itself.
SUMS_STEPS_AND_DIES_ONCE = """
import os, pathlib, sys, time, numpy, keepstep
assert pathlib.Path("prepared").exists()
run, total = keepstep.start("plain"), numpy.zeros(1)
run.restore(total=total)
first = run.steps
for step in range(first, 6):
    generation = os.environ["KEEPSTEP_GENERATION"]
    pathlib.Path(f"at-{generation}-{step}-{run.rank}").touch()
    while not all(os.path.exists(f"at-{generation}-{step}-{rank}") for rank in range(run.world_size)):
        time.sleep(0.01)
    if (step, generation) == (3, "0"):
        time.sleep(0 if run.rank == run.world_size - 1 else 600)
        os.kill(os.getpid(), 9)
    total += step
    run.step()
pathlib.Path(f"result-{run.rank}").write_text(f"{first} {total[0]} {os.getenv('ACCELERATE_USE_CPU')} {sys.argv[-1]}\\n")
"""
SHELL_AROUND_TOOL = """
export MASTER_PORT=29511
if [ "$KEEPSTEP_LOCAL_RANK" = 0 ]; then touch prepared; fi
{} train.py of-$KEEPSTEP_RANK
if [ "$KEEPSTEP_LOCAL_RANK" = 0 ]; then cat result-* > results; fi
"""
REDUCES = """
import os, socket, sys, time, torch, torch.distributed as dist

def train(rank):
    time.sleep(rank == int(sys.argv[-1]))  # so the other one could find the address from an earlier launch
    dist.init_process_group("gloo", rank=rank, world_size=2)
    dist.all_reduce(total := torch.ones(1))
    print(total.item(), file=open("results", "a"), flush=True)
    dist.barrier()
    os._exit(0)

if os.getenv("WORLD_SIZE") == "2":
    train(int(os.environ["RANK"]))
print(os.getenv("RANK"), file=open("results", "a"), flush=True)
with socket.create_server(("127.0.0.1", 0)) as free:
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free.getsockname()[1]))
torch.multiprocessing.start_processes(train, nprocs=2, start_method="fork")
"""
LAUNCHES = """
import os, sys
from keepstep.launcher.launch_tools import run_rank_process
run_rank_process(sys.argv[1:], os.environ)
"""
exhaustive = partial(pytest.param, marks=pytest.mark.exhaustive)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("tool", "ranks", "expected"),
    [
        ("python -m torch.distributed.run --tee 3 --nproc_per_node 2", 2, ["2 15.0 true of-0"] * 2),
        exhaustive("torchrun --standalone --nproc_per_node 2 --max_restarts 3", 1, ["0 15.0 None of-0"] * 2),
        exhaustive("torchrun", 1, ["2 15.0 None of-0"]),
        exhaustive("python -m torch.distributed.launch --nproc_per_node 2", 2, ["2 15.0 true of-0"] * 2),
        exhaustive("accelerate launch --num_processes 2", 2, ["2 15.0 true of-0"] * 2),
    ],
    ids=["one process per rank", "two processes in one rank", "a single process", "torch.distributed.launch", "accelerate"],
)
def test_a_tool_in_a_shell_script_goes_on_after_a_kill(tmp_path: Path, tool: str, ranks: int, expected: list[str]) -> None:
    results, classes, logs = run_job(
        tmp_path, SUMS_STEPS_AND_DIES_ONCE, command=("bash", "-c", SHELL_AROUND_TOOL.format(tool)), processes_per_node=ranks
    )
    assert (results, classes) == (expected, [FailureClass.INFRASTRUCTURE]), logs
    assert ("gave their launch tools different commands" in logs) == (ranks > 1)
    assert ("--tee and --log-dir have no effect" in logs) == ("--tee" in tool)
    assert ("Set resources.processes_per_node to 2" in logs) == (len(expected) > ranks)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("command", "strategy", "ranks", "expected"),
    [
        ("python train.py 2", "ddp", 1, ["0", "2.0", "2.0"]),
        exhaustive("python train.py 2", "auto", 1, ["None", "2.0", "2.0"]),
        exhaustive("torchrun --nproc-per-node 2 --master-port $MASTER_PORT train.py 2", "ddp", 1, ["2.0"] * 2),
        exhaustive("for late in 2 0 1; do MASTER_PORT=9 torchrun --nproc-per-node 2 train.py $late; done", "ddp", 2, ["2.0"] * 6),
    ],
    ids=["spawn", "spawn with strategy auto", "the job's port", "three launches"],
)
def test_the_processes_of_a_script_meet(tmp_path: Path, command: str, strategy: str, ranks: int, expected: list[str]) -> None:
    fields = {"framework": "pytorch", "strategy": strategy, "processes_per_node": ranks}
    results, classes, logs = run_job(tmp_path, REDUCES, command=tuple(split_command(command)), **fields)
    assert (results, classes) == (expected, []), logs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "command", "ranks", "message"),
    [
        (FORKS.replace("VARIABLES", ""), "python case.py", 1, "the second process for rank 0"),
        (FORKS.replace("VARIABLES", "WORLD_SIZE='2'"), "python case.py", 1, "the second process for rank 0"),
        (LAUNCHES, "python case.py sleep 600 & python case.py sleep 601 & wait", 2, "two launch tools at the same time"),
        exhaustive("", "torchrun --nproc-per-node 3 case.py || true", 2, "3 per node, but resources.processes_per_node is 2"),
        exhaustive("", "[ $RANK = 1 ] || torchrun --nproc-per-node 2 case.py", 2, "Run the tool in every rank"),
    ],
    ids=["a fork also starts a run", "a fork with another WORLD_SIZE", "two tools at once", "wrong nproc", "a tool in one rank only"],
)
def test_what_cannot_run_is_an_error_of_the_user(tmp_path: Path, script: str, command: str, ranks: int, message: str) -> None:
    async def case() -> RankReport:
        async with ranked(tmp_path, script, ranks, command=tuple(split_command(command))) as one:
            return (await one.until(lambda: [r for r in one.ranks.reports() if r.failed_at is not None]))[0]

    verdict = judge_failure([mark_ended_if_raised(asyncio.run(case()), math.inf)])  # though its launcher may not end by itself
    assert verdict is not None
    assert verdict.kind is FailureClass.USER
    assert message in verdict.evidence


# Each process ends only if the other launch has begun or failed, and the shell hides that failure.
TWO_LAUNCHES_AT_ONCE = """
launch() { TOOL sh -c "touch $1; until [ -e $2 ]; do sleep 0.05; done"; touch $1 $2; }
touch results; cd "$(mktemp -d)"
launch a b & launch b a & wait
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tool", "ranks"), [("python ~-/train.py", 1), ("python ~-/train.py", 2), exhaustive("torchrun --nproc-per-node 2 --no-python", 2)]
)
def test_only_a_single_rank_may_run_two_tools_at_once(tmp_path: Path, tool: str, ranks: int) -> None:
    _, classes, logs = run_job(
        tmp_path, LAUNCHES, command=("bash", "-c", TWO_LAUNCHES_AT_ONCE.replace("TOOL", tool)), processes_per_node=ranks
    )
    assert set(classes) == ({FailureClass.USER} if ranks > 1 else set()), logs


@pytest.mark.slow
def test_a_tool_may_run_after_another_and_inside_it(tmp_path: Path) -> None:
    command = ("bash", "-ec", "python train.py true; python train.py python train.py echo done >> results")
    results, classes, logs = run_job(tmp_path, LAUNCHES, command=command, processes_per_node=2)
    assert (results, classes) == (["done"] * 2, []), logs


TRAINS = """
import os, torch, transformers

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().sum()}

class Tuner(transformers.Trainer):
    def training_step(self, *args):
        loss = super().training_step(*args)
        if self.args.process_index == 0:
            print(self.state.global_step, file=open("results", "a"), flush=True)
        if (self.state.global_step, os.environ["KEEPSTEP_GENERATION"]) == (3, "0"):
            torch.distributed.barrier()
            os.kill(os.getpid(), 9)
        return loss

arguments = transformers.TrainingArguments("out", max_steps=5, save_steps=2, use_cpu=True, report_to=[], ddp_backend="gloo")
Tuner(Model(2, 1), arguments, train_dataset=[{"x": torch.ones(2)}] * 99).train()
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(("ranks", "steps"), [(2, "0123234"), (1, "0123234")], ids=["snapshots", "own checkpoints"])
def test_a_trainer_behind_torchrun_resumes_without_framework(tmp_path: Path, ranks: int, steps: str) -> None:
    command = ("bash", "-ec", "torchrun --standalone --nproc_per_node 2 train.py; echo done")
    results, classes, logs = run_job(tmp_path, TRAINS, command=command, processes_per_node=ranks)
    assert ("".join(results), classes) == (steps, [FailureClass.INFRASTRUCTURE]), logs
    assert ("Set resources.processes_per_node to 2" in logs) == (ranks == 1)


CHECKS_WHO_MAY_CLAIM = """
import multiprocessing, subprocess, sys, keepstep
QUESTION = "from keepstep.protocol.rank_config import read_environment; from keepstep.run.claim import find_other_launcher; "
QUESTION += "print(find_other_launcher(read_environment()) is None)"
(worker := multiprocessing.get_context("fork").Process(target=exec, args=(QUESTION,))).start()
worker.join()
subprocess.run([sys.executable, "-c", QUESTION])
keepstep.start()
subprocess.run([sys.executable, "-c", QUESTION])
exec(QUESTION)
"""
HELPERS = """
import multiprocessing, subprocess, sys
import torch, keepstep

def helps(number):
    print("helps", number, flush=True)

if __name__ == "__main__":
    keepstep.start("plain")
    for method in ("fork", "spawn"):
        helper = multiprocessing.get_context(method).Process(target=helps, args=(1,))
        helper.start(), helper.join()
        assert helper.exitcode == 0
    assert len(list(torch.utils.data.DataLoader(range(8), num_workers=2))) == 8
    subprocess.run([sys.executable, "-c", "print('a program')"], check=True)
    print("trained", flush=True)
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("script", "command", "printed"),
    [
        (HELPERS, None, "trained"),
        (CHECKS_WHO_MAY_CLAIM, None, "False\nTrue\nFalse\nTrue\n"),
        (
            STARTS,
            ("bash", "-c", f"{sys.executable} case.py && {sys.executable} case.py; echo after"),
            "started 0 of 1\nstarted 0 of 1\nafter\n",
        ),
    ],
    ids=["helpers", "who may claim", "shell"],
)
async def test_a_single_process_per_rank_runs_under_any_launcher(
    tmp_path: Path, script: str, command: tuple[str, ...] | None, printed: str
) -> None:
    async with ranked(tmp_path, script, **({"command": command} if command else {})) as one:
        (report,) = await one.all_ended()
        assert report.exit_code == 0, one.log(0)
        assert printed in one.log(0)


@pytest.mark.parametrize(
    ("place", "env", "expected"),
    [
        (RankPosition(1, 2, 0, 1, 0), {}, None),
        (RankPosition(1, 2, 0, 1, 0), {"RANK": "1", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1"}, None),
        (RankPosition(3, 4, 1, 2, 0), {"RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "0"}, None),  # one visible GPU for each
        (
            RankPosition(1, 2, 0, 1, 0),
            {"RANK": "1", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"},
            "processes_per_node to 2",
        ),  # on each of two nodes
        (RankPosition(0, 2, 0, 1, 0), {"RANK": "3", "WORLD_SIZE": "8", "LOCAL_WORLD_SIZE": "4"}, "own group of 8"),
    ],
)
def test_variables_that_contradict_the_ranks_position_are_found(place: RankPosition, env: dict[str, str], expected: str | None) -> None:
    found = find_rank_mismatch(place, env, None)
    assert found is None if expected is None else expected in str(found)
