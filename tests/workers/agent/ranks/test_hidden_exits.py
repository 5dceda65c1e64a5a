"""A rank fails if its last training has died, whatever its shell script returns."""

import asyncio
from pathlib import Path

import pytest

from keepstep.protocol.status_page import KILLED
from tests.workers.agent.ranks.shell_jobs import run_job
from tests.workers.local_ranks import ranked
from workers.contract.messages import FailureClass, RankReport

pytestmark = pytest.mark.slow

SCRIPT = """
import contextlib, multiprocessing, os, sys, time, keepstep

def train(steps=1):
    run = keepstep.start("plain")
    run.restore(total=0)
    for _ in range(steps):
        run.step()

def train_unadapted():
    import torch
    torch.optim.SGD([torch.ones(1, requires_grad=True)], lr=1).step()

def train_in_worker():
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pool.apply(train)

def terminate_busy_worker():
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pool.apply(train)
        pool.apply_async(time.sleep, [600])
        time.sleep(0.5)

def die(signal=9):
    os.kill(os.getpid(), signal)

exec(sys.argv[1])
"""


def run_shell(home: Path, line: str, ranks: int = 1) -> list[RankReport]:
    async def run() -> list[RankReport]:
        async with ranked(home, SCRIPT, ranks, command=("bash", "-c", line)) as node:
            return list(await node.all_ended())

    return asyncio.run(run())


@pytest.mark.parametrize(
    ("program", "code"),
    [
        ("train(); die()", KILLED),
        ("train(); 1 / 0", 1),
        ("train(); sys.exit(3)", 3),
        ("train(); os._exit(3)", 3),
        ("train(); os.fork() or os._exit(0); os.wait(); die()", KILLED),
        ("train_unadapted(); die()", 1),
        ("train(); exit(3)", 3),
        ("train_in_worker(); 1 / 0", 1),
        ("train()", 0),
        ("train(); os._exit(0)", 0),
        ("with contextlib.suppress(ArithmeticError): train(); 1 / 0", 0),
        ("with contextlib.suppress(SystemExit): train(); sys.exit(3)", 0),
        ("terminate_busy_worker()", 0),
        ("1 / 0", 1),
    ],
)
def test_a_rank_gets_the_exit_code_of_its_training(tmp_path: Path, program: str, code: int) -> None:
    (report,) = run_shell(tmp_path, f"python case.py '{program}' | cat")
    assert report.exit_code == code


@pytest.mark.parametrize(
    ("line", "code"),
    [
        pytest.param("python case.py 'train(); die()'; false", KILLED, id="an error follows the kill"),
        pytest.param("python case.py 'train(); die(10)'; exit $?", 138, id="the shell knows the signal"),
        pytest.param("python case.py 'train()'; exit 4", 4, id="only the shell fails"),
    ],
)
def test_a_failing_shell_keeps_its_code_unless_that_hides_a_kill(tmp_path: Path, line: str, code: int) -> None:
    (report,) = run_shell(tmp_path, line)
    assert report.exit_code == code


def test_only_the_last_training_counts(tmp_path: Path) -> None:
    (report,) = run_shell(tmp_path, "python case.py 'keepstep.start(); 1 / 0' || python case.py 'train()' | cat")
    assert report.exit_code == 0
    assert report.error is None


KILLED_ONCE = """
import os, sys, keepstep
is_restart = os.environ["KEEPSTEP_GENERATION"] != "0"
assert not (is_restart and "once" in sys.argv)
run = keepstep.start("plain")
run.restore(total=0)
while run.steps < 4:
    if run.steps == 3 and not is_restart:
        os.kill(os.getpid(), 9)
    run.step()
    print(run.steps, flush=True)
"""


def test_an_exception_on_the_way_back_to_the_training_counts(tmp_path: Path) -> None:
    _, classes, _ = run_job(tmp_path, KILLED_ONCE, command=("bash", "-c", "python train.py once | tee results"), processes_per_node=1)
    assert classes[-1] is FailureClass.USER


def test_a_restart_that_never_reaches_the_killed_training_fails(tmp_path: Path) -> None:
    line = "(mkdir once && python train.py) | tee results"
    _, classes, _ = run_job(tmp_path, KILLED_ONCE, command=("bash", "-c", line), processes_per_node=1)
    assert classes[-1] is FailureClass.USER


def test_an_error_after_a_training_with_a_timestamp_gets_only_one_more_try(tmp_path: Path) -> None:
    line = "python train.py 'train(6)' --out $(date +%s%N); echo export >> results; false"
    exports, _, _ = run_job(tmp_path, SCRIPT, command=("bash", "-c", line), processes_per_node=1, max_user_errors="auto")
    assert len(exports) == 2
