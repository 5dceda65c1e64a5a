"""A training whose command has changed gets a saved state only if a repeated step proves that it is its own."""

import pytest

import keepstep
from tests.workers.local_jobs import Jobs
from tests.workers.local_jobs import jobs as jobs  # a fixture
from workers.contract.group_spec import Assignment, EndOrder
from workers.contract.messages import Outcome, Vacate

pytestmark = pytest.mark.exhaustive

STEPS = 120
ADDS_ITS_AMOUNT = f"""
import numpy as np
import keepstep
amount = int(os.environ.get("AMOUNT") or Path("amount").read_text())
os.makedirs(f"out-{{amount}}", exist_ok=True)
run = keepstep.start()
total = np.zeros(1)
run.restore(total=total)
while run.steps < {STEPS} and not run.should_stop:
    if run.job_steps == int(os.environ.get("DIE_AT", -1)) and generation == 0:
        time.sleep(0.3)
        os.killpg(0, 9)
    total += amount
    time.sleep(0.05)
    run.step()
Path(f"out-{{amount}}/total").write_text(str(int(total[0])))
"""
INTERRUPTIONS = {
    "suspended": Assignment(end=EndOrder(20, save=True, will_resume=True)),
    "preempted": Assignment(vacate=Vacate("a test", whole=True)),
}


def test_a_training_does_not_continue_one_that_its_script_skips(jobs: Jobs) -> None:
    shell = "for n in 1 10; do [ -d out-$n ] || AMOUNT=$n python train.py; done"
    assert jobs.run(ADDS_ITS_AMOUNT, shell=shell, env={"DIE_AT": "5"}) is Outcome.FAILED
    assert "KEEPSTEP_STAGE" in jobs.group.ending.message
    assert jobs.list_files("work/out-10") == []
    saved = keepstep.load(jobs.group.inventory.checkpoints[-1].url)
    assert saved.read("total")[0] == saved.step


def test_a_job_does_not_succeed_with_the_final_state_of_a_skipped_twin(jobs: Jobs) -> None:
    shell = "for n in 1 10; do echo $n > amount; [ -f out-$n/total ] || python train.py; done"
    assert jobs.run(ADDS_ITS_AMOUNT, shell=shell, env={"DIE_AT": str(STEPS + 5)}) is Outcome.FAILED
    assert "only in its order" in jobs.group.ending.message


@pytest.mark.parametrize("word", ["$(date +%s)", "$RANDOM-$$"])
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_changing_command_resumes_after_a_kill(jobs: Jobs, word: str, nodes: int) -> None:
    shell = f"sleep 1; AMOUNT=1 python train.py --out run-{word}"
    assert jobs.run(ADDS_ITS_AMOUNT, shell=shell, env={"DIE_AT": "5"}, nodes=nodes) is Outcome.SUCCEEDED, jobs.events
    assert jobs.group.restore.step > 0
    assert int(jobs.download("work/out-1/total")) == STEPS
    assert not jobs.group.event_log.doubts


@pytest.mark.parametrize("word", ["$(date +%s)", "$RANDOM-$$"])
@pytest.mark.parametrize("how", INTERRUPTIONS)
def test_a_changing_command_resumes_after_a_planned_stop(jobs: Jobs, word: str, how: str) -> None:
    shell = f"AMOUNT=1 python train.py --out run-{word}"
    assert jobs.run(ADDS_ITS_AMOUNT, shell=shell, interrupt=INTERRUPTIONS[how], snapshot_every_steps=1000) is Outcome.STOPPED, jobs.events
    reached_step = jobs.group.progress.best_step

    assert jobs.run_next_attempt(ADDS_ITS_AMOUNT, shell=shell) is Outcome.SUCCEEDED, jobs.events
    assert jobs.group.restore.step == reached_step - 1
    assert jobs.group.resumes[-1].verification == "exact"
    assert int(jobs.download("work/out-1/total")) == STEPS
