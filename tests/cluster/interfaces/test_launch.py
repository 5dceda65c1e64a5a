"""`keepstep launch` from outside: real Ray, real ranks, real signals."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from keepstep import Client
from tests.cluster.launched_training import WAIT_S, Training, train_under_torchrun
from tests.waiting import wait_for

pytestmark = pytest.mark.cluster
TWO_RANKS = "--nproc-per-node 2 train.py"
# It saves for itself, as many scripts for Slurm do.
UNPROTECTED = """
import pathlib, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
with open("starts", "a") as file:
    print("start", file=file)
while not pathlib.Path("hurry").exists():
    time.sleep(0.05)
"""
SAVES_ON_CTRL_C = """
import pathlib, time
try:
    pathlib.Path("started").touch()
    time.sleep(600)
except KeyboardInterrupt:
    pathlib.Path("saved").touch()
"""


class Launch:
    def __init__(self, folder: Path, words: str) -> None:
        self._log = folder / f"launch-{id(self)}.log"
        env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        with self._log.open("w") as log:
            command = [sys.executable, "-m", "keepstep.cli.main", "launch", *words.split()]
            self.process = psutil.Popen(command, cwd=folder, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    @property
    def output(self) -> str:
        return self._log.read_text()

    def wait(self) -> int:
        return self.process.wait(WAIT_S)

    def signal_all(self, number: int) -> None:
        """Send a signal to each of its processes, as Slurm does."""
        for process in [self.process, *self.process.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


@pytest.fixture
def training(tmp_path: Path) -> Training:
    training = Training(tmp_path)
    training.install()
    return training


@pytest.fixture
def launch(tmp_path: Path) -> Iterator:
    started = []
    yield lambda words=TWO_RANKS: started.append(Launch(tmp_path, words)) or started[-1]
    for each in started:
        if each.process.poll() is None:
            each.process.kill()


def read_last_step(training: Training) -> int:
    return training.read_steps()[-1].step


@pytest.mark.slow
def test_a_run_survives_a_killed_rank_and_its_own_end_and_then_stays_finished(training, launch):
    first = launch()
    training.wait_for_step(4)
    assert launch().wait() == 2, "it is still running"
    os.kill(training.read_steps(rank=1)[-1].pid, signal.SIGKILL)
    training.wait_for_restart()
    training.wait_for_step(6)
    processes = first.process.children(recursive=True)
    first.process.terminate()
    assert first.wait() == 128 + signal.SIGTERM
    assert not psutil.wait_procs(processes, timeout=10)[1]
    saved_step = read_last_step(training)
    training.hurry()
    second = launch()
    assert second.wait() == 0
    assert f"continues from step {saved_step}\n" in second.output
    assert training.read_weights() == train_under_torchrun()
    steps = training.read_steps()
    assert launch().wait() == 0
    assert training.read_steps() == steps


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1, signal.SIGKILL], ids=lambda number: number.name)
def test_a_run_continues_after_a_signal_to_all_its_processes(training, launch, number):
    first = launch(f"--set checkpoint.every_steps=4 {TWO_RANKS}")
    training.wait_for_step(10)
    first.signal_all(number)
    assert first.wait() == (-number if number == signal.SIGKILL else 128 + number)
    training.hurry()
    second = launch()
    assert second.wait() == 0
    assert "continues from step" in second.output
    assert training.count_repeated_steps() <= (8 if number == signal.SIGKILL else 1)
    assert training.read_weights() == train_under_torchrun()


@pytest.mark.exhaustive
def test_a_changed_script_continues_only_on_request(training, launch):
    first = launch()
    training.wait_for_step(3)
    with (training.folder / "train.py").open("a") as script:
        script.write("print('done')\n")
    os.kill(training.read_steps()[-1].pid, signal.SIGKILL)
    wait_for("its word on the change", lambda: "restarts with changes to train.py" in first.output, WAIT_S)
    training.wait_for_step(8)
    first.process.send_signal(signal.SIGINT)
    assert first.wait() == 128 + signal.SIGINT
    training.hurry()
    assert launch().wait() == 2
    assert launch(f"--resume {TWO_RANKS}").wait() == 0
    assert training.count_starts_from_scratch() == 1


@pytest.mark.exhaustive
def test_a_script_that_answers_a_signal_with_code_0_has_not_finished(training, launch):
    starts = training.folder / "starts"
    (training.folder / "train.py").write_text(UNPROTECTED)
    first = launch("-- python train.py")
    wait_for("its start", starts.exists, WAIT_S)
    first.signal_all(signal.SIGTERM)
    assert first.wait() == 128 + signal.SIGTERM
    training.hurry()
    assert launch("-- python train.py").wait() == 0
    assert starts.read_text() == "start\nstart\n"


@pytest.mark.exhaustive
@pytest.mark.parametrize("words", ["train.py", "-- bash run.sh"])
def test_an_unprotected_script_gets_ctrl_c(training, launch, words):
    (training.folder / "train.py").write_text(SAVES_ON_CTRL_C)
    (training.folder / "run.sh").write_text("python train.py\ntouch published\n")
    first = launch(words)
    wait_for("its start", (training.folder / "started").exists, WAIT_S)
    with Client(state_dir=next(training.folder.glob(".keepstep/*/"))) as client:
        wait_for("its training", lambda: client.list("RUNNING"), WAIT_S)
    first.process.send_signal(signal.SIGINT)
    assert first.wait() == 128 + signal.SIGINT
    assert (training.folder / "saved").exists()
    assert not (training.folder / "published").exists()


@pytest.mark.exhaustive
def test_a_killed_launch_takes_its_ranks_and_its_files_along(training, launch):
    first = launch()
    training.wait_for_step(2)
    processes = first.process.children(recursive=True)
    (shared_memory,) = {each.environ().get("KEEPSTEP_SHM_ROOT") for each in first.process.children()} - {None}
    first.process.kill()
    assert not psutil.wait_procs(processes, timeout=30)[1]
    assert not os.path.exists(shared_memory)
