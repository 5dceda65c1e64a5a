"""The recipe of `deploy/slurm/README.md` on a real Slurm, run by a user without root."""

import json
import shutil
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import wait_for
from tests.cluster.deployed import documented_commands
from tests.cluster.hosts import NEEDS_HOSTS, booted
from tests.cluster.launched_training import WAIT_S, Training, train_under_torchrun
from tests.cluster.slurm import LOGIN_HOST, NEEDS_SLURM, Slurm

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.timeout(900), NEEDS_HOSTS, NEEDS_SLURM]

(RECIPE,) = documented_commands("deploy/slurm/README.md", "Train")
WITH_A_SPARE = ""
WITHOUT_A_SPARE = "--nodes=2"
FAULT_STEP = 10
VERIFIED_STEPS = 1  # a resume repeats a step to check itself
ENDED = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL", "PREEMPTED")


@pytest.fixture(scope="module")
def slurm() -> Iterator[Slurm]:
    with booted(LOGIN_HOST) as hosts:
        slurm = Slurm(hosts)
        slurm.install()
        yield slurm


@pytest.fixture
def training(slurm: Slurm) -> Iterator[Training]:
    slurm.run("mkdir project")
    training = Training(slurm.home / "project")
    training.install()
    (training.folder / "train.sbatch").write_text(RECIPE + "\n")
    yield training
    for output in training.folder.glob("slurm-*.out"):
        print(output.read_text())
    slurm.reset()
    shutil.rmtree(training.folder)


def submit(slurm: Slurm, options: str, loop: str = "stops") -> str:
    return slurm.run(f"cd project; LOOP={loop} OMP_NUM_THREADS=1 sbatch --parsable {options} train.sbatch").strip()


def start(slurm: Slurm, training: Training, options: str, loop: str = "stops") -> str:
    job = submit(slurm, options, loop)
    training.wait_for_step(FAULT_STEP)
    return job


def wait_for_end(slurm: Slurm, job: str) -> str:
    wait_for("the job ends", lambda: slurm.describe(job)["JobState"] in ENDED, WAIT_S)
    return slurm.describe(job)["JobState"]


def assert_finishes_exactly(slurm: Slurm, training: Training, job: str) -> None:
    training.hurry()
    assert wait_for_end(slurm, job) == "COMPLETED"
    assert training.read_weights() == train_under_torchrun()
    assert slurm.list_leftovers() == []


def list_jobs(slurm: Slurm) -> list[dict[str, str]]:
    return json.loads(slurm.run("cd project; keepstep ls --json"))["items"]


def host_number(name: str) -> int:
    return int(name.removeprefix("host-"))


def find_other_training_node(slurm: Slurm, training: Training, job: str) -> str:
    """Return a node that has a rank, and is not the job's first."""
    return max({training.read_steps(rank)[-1].host for rank in (0, 1)} - {slurm.describe(job)["BatchHost"]})


def test_a_killed_rank_restarts_in_the_same_allocation(slurm: Slurm, training: Training) -> None:
    job = start(slurm, training, WITHOUT_A_SPARE)
    rank = training.read_steps(rank=1)[-1]
    slurm.hosts.run(host_number(rank.host), f"kill -KILL {rank.pid}")
    training.wait_for_restart()
    assert_finishes_exactly(slurm, training, job)
    assert slurm.describe(job)["Restarts"] == "0"
    assert training.count_repeated_steps() < FAULT_STEP


def test_a_spare_replaces_a_lost_node(slurm: Slurm, training: Training) -> None:
    job = start(slurm, training, WITH_A_SPARE)
    lost = find_other_training_node(slurm, training, job)
    slurm.power_off(host_number(lost))
    training.wait_for_restart()
    wait_for("Slurm notices the loss", lambda: slurm.describe(job)["NumNodes"] == "2")
    assert_finishes_exactly(slurm, training, job)
    assert slurm.describe(job)["Restarts"] == "0"
    assert training.count_repeated_steps() < FAULT_STEP


def test_without_a_spare_the_job_is_requeued_without_the_lost_node(slurm: Slurm, training: Training) -> None:
    job = start(slurm, training, WITHOUT_A_SPARE)
    lost = find_other_training_node(slurm, training, job)
    slurm.power_off(host_number(lost))
    training.wait_for_restart()
    assert_finishes_exactly(slurm, training, job)
    assert slurm.describe(job)["Restarts"] == "1"
    # Without accounting, Slurm refuses to update a job from which it has removed the node itself.
    before_requeue, _ = (training.folder / f"slurm-{job}.out").read_text().split(f"requeued without {lost}")
    assert slurm.describe(job)["ExcNodeList"] == lost or f"Node failure on {lost}" in before_requeue
    assert training.count_repeated_steps() < FAULT_STEP


def test_the_job_is_requeued_when_its_first_node_is_lost(slurm: Slurm, training: Training) -> None:
    job = start(slurm, training, WITHOUT_A_SPARE)
    training.wait_for_checkpoint()
    slurm.power_off(host_number(slurm.describe(job)["BatchHost"]))
    training.wait_for_restart()
    assert_finishes_exactly(slurm, training, job)
    assert slurm.describe(job)["Restarts"] == "1"
    assert training.count_starts_from_scratch() == 1


@pytest.mark.parametrize(("loop", "most_repeated"), [("stops", VERIFIED_STEPS), ("loads", FAULT_STEP - 1)])
def test_a_preempted_job_saves_in_its_grace_time_and_continues(slurm: Slurm, training: Training, loop: str, most_repeated: int) -> None:
    """Slurm signals every process, and that kills a data loader's workers."""
    job = start(slurm, training, WITH_A_SPARE, loop)
    slurm.run("sbatch --partition=urgent --nodes=3 --exclusive --output=/dev/null --wrap=true")
    training.wait_for_restart()
    assert_finishes_exactly(slurm, training, job)
    assert slurm.describe(job)["Restarts"] == "1"
    assert training.count_repeated_steps() <= most_repeated


def test_a_job_saves_before_its_time_limit_and_requeues_itself(slurm: Slurm, training: Training) -> None:
    job = start(slurm, training, f"{WITHOUT_A_SPARE} --time=2")
    training.wait_for_restart()
    assert_finishes_exactly(slurm, training, job)
    assert training.count_repeated_steps() <= VERIFIED_STEPS * int(slurm.describe(job)["Restarts"])


def test_a_cancelled_job_saves_and_continues_only_when_it_is_submitted_again(slurm: Slurm, training: Training) -> None:
    job = start(slurm, training, WITHOUT_A_SPARE)
    slurm.run(f"scancel {job}")
    assert wait_for_end(slurm, job) == "CANCELLED"
    assert slurm.describe(job)["Restarts"] == "0"
    assert slurm.list_leftovers() == []
    assert_finishes_exactly(slurm, training, submit(slurm, WITHOUT_A_SPARE))
    assert training.count_repeated_steps() <= VERIFIED_STEPS


def test_the_login_node_sees_the_job_while_it_runs_and_after_its_end(slurm: Slurm, training: Training) -> None:
    job = start(slurm, training, WITHOUT_A_SPARE)
    (listed,) = list_jobs(slurm)
    get = f"cd project; keepstep get {listed['id']} --json"
    assert listed["state"] == "RUNNING"
    assert json.loads(slurm.run(get))["state"] == "RUNNING"
    assert_finishes_exactly(slurm, training, job)
    assert [each["state"] for each in list_jobs(slurm)] == ["SUCCEEDED"]
    assert json.loads(slurm.run(get))["state"] == "SUCCEEDED"


def test_the_tasks_of_an_array_run_side_by_side_in_one_folder(slurm: Slurm, training: Training) -> None:
    """Four nodes of tasks on three machines, so they also share a machine."""
    array = submit(slurm, f"{WITHOUT_A_SPARE} --array=0-1")
    tasks = [Training(training.folder, array_task) for array_task in (0, 1)]
    for task in tasks:
        task.wait_for_step(1)
    assert [each["state"] for each in list_jobs(slurm)] == ["RUNNING", "RUNNING"]
    training.hurry()
    wait_for_end(slurm, f"{array}_1")
    for task in tasks:
        assert_finishes_exactly(slurm, task, f"{array}_{task.array_task}")
