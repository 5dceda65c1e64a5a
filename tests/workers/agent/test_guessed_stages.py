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
    shell = "for n in 1 10 100; do echo $n > amount; ls out-$n/total || python train.py; done"  # KeepStep cannot see this skip
    assert jobs.run(ADDS_ITS_AMOUNT, shell=shell, env={"DIE_AT": str(STEPS + 5)}) is Outcome.FAILED
    assert "only in its order" in jobs.group.ending.message


@pytest.mark.parametrize("fault", ["in the second training", "between two trainings"])
def test_equal_commands_in_a_loop_that_skips_get_their_own_weights(jobs: Jobs, fault: str) -> None:
    is_between = fault == "between two trainings"
    kill = "[ $KEEPSTEP_GENERATION = 0 ] && kill -9 $$" if is_between else "true"
    shell = f"for n in 1 10; do\n[ -f out-$n/total ] && continue\necho $n > amount\npython train.py\n{kill}\ndone; true"
    assert jobs.run(ADDS_ITS_AMOUNT, shell=shell, env={} if is_between else {"DIE_AT": str(STEPS + 5)}) is Outcome.SUCCEEDED, jobs.events
    assert [int(jobs.download(f"work/out-{n}/total")) for n in (1, 10)] == [STEPS, 10 * STEPS]


def test_folds_in_a_folder_with_a_timestamp_do_not_train_again(jobs: Jobs) -> None:
    shell = "sleep 1; OUT=$(date +%s); for n in 1 10; do AMOUNT=$n python train.py --out $OUT/$n; done"
    assert jobs.run(ADDS_ITS_AMOUNT, shell=shell, env={"DIE_AT": str(STEPS + 5)}) is Outcome.SUCCEEDED, jobs.events
    assert jobs.group.progress.best_step == 2 * STEPS
    assert int(jobs.download("work/out-10/total")) == 10 * STEPS


@pytest.mark.parametrize("word", ["$(date +%s)", "$RANDOM-$$"])
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_changing_command_resumes_after_a_kill(jobs: Jobs, word: str, nodes: int) -> None:
    shell = f"sleep 1; AMOUNT=1 python train.py --out run-{word}"
    assert jobs.run(ADDS_ITS_AMOUNT, shell=shell, env={"DIE_AT": "5"}, nodes=nodes) is Outcome.SUCCEEDED, jobs.events
    assert jobs.group.restore.step > 0
    assert int(jobs.download("work/out-1/total")) == STEPS
    assert not jobs.group.event_log.doubts


@pytest.mark.parametrize(("start", "word"), [("", "$(date +%s)"), ("", "$RANDOM-$$"), ("exec", "$RANDOM-$$")])
@pytest.mark.parametrize("how", INTERRUPTIONS)
def test_a_changing_command_resumes_after_a_planned_stop(jobs: Jobs, start: str, word: str, how: str) -> None:
    shell = f"AMOUNT=1 {start} python train.py --out run-{word}"
    assert jobs.run(ADDS_ITS_AMOUNT, shell=shell, interrupt=INTERRUPTIONS[how], snapshot_every_steps=1000) is Outcome.STOPPED, jobs.events
    reached_step = jobs.group.progress.best_step

    assert jobs.run_next_attempt(ADDS_ITS_AMOUNT, shell=shell) is Outcome.SUCCEEDED, jobs.events
    assert jobs.group.restore.step == reached_step - 1
    assert jobs.group.resumes[-1].verification == "exact"
    assert int(jobs.download("work/out-1/total")) == STEPS
