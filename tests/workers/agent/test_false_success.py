"""A job fails despite exit code 0 if a shell has hidden a crash, or if a resumed loop has ended too early."""

import pytest

from tests.workers.local_jobs import Jobs
from tests.workers.local_jobs import jobs as jobs  # a fixture
from workers.contract.group_spec import Assignment, EndOrder
from workers.contract.messages import Outcome

pytestmark = pytest.mark.exhaustive

SUSPEND = Assignment(end=EndOrder(20, save=True, will_resume=True))
DOES_AS_TOLD = """
if sys.argv[1] == "train":
    import keepstep
    run = keepstep.start()
    run.restore(total=0)
    run.step()
else:
    exec(sys.argv[1])
"""


@pytest.mark.parametrize(
    "shell",
    [
        "python train.py 'import a_missing_package'; echo done",
        "python train.py 'sys.exit(2)' | tee log",
        "python train.py 'raise SystemExit(\"no data\")'; echo done",
        "python train.py '1 / 0'\npython -m this || true",
        "python train.py 'kill()'; echo done",
        "python train.py '1 / 0' || echo failed",
        "python train.py '1 / 0' & wait",
        "python train.py train\npython train.py '1 / 0'\necho done",
    ],
)
def test_a_shell_cannot_hide_the_crash_of_its_last_python_program(jobs: Jobs, shell: str) -> None:
    assert jobs.run(DOES_AS_TOLD, shell=shell) is Outcome.FAILED
    assert "its last Python program" in jobs.group.ending.message


def test_the_incident_has_the_hidden_traceback(jobs: Jobs) -> None:
    jobs.run(DOES_AS_TOLD, shell="python train.py 'import a_missing_package'; echo done")
    assert "No module named 'a_missing_package'" in jobs.group.history.incidents[0].excerpt


@pytest.mark.parametrize(
    "shell",
    [
        "python train.py '1 / 0'; python train.py pass",
        "python -c 'import a_missing_package' || echo it is optional",
        "python train.py train\npython train.py '1 / 0' || true",
        "python train.py '1 / 0' || true",
        "python -c 'import a_missing_package' && export FAST=1; true",
        "python train.py 'while True: print(1)' | head -1",
        "python -c '\nwhile True: print(1)' | head -1",
        "python train.py 'os._exit(0)'; true",
        """python train.py 'os.execvp("true", ["true"])'; true""",
        """python train.py 'os.system(sys.executable + " -c 1/0")'; true""",
        "python train.py 'time.sleep(99)' & sleep 1; kill $!; true",
    ],
)
def test_a_failure_that_the_script_gets_over_is_none(jobs: Jobs, shell: str) -> None:
    assert jobs.run(DOES_AS_TOLD, shell=shell) is Outcome.SUCCEEDED, jobs.events


EPOCH_LOOP = """
import numpy as np
import keepstep
run = keepstep.start()
total = np.zeros(1)
first = run.restore(total=total).step
for epoch in range({start}, 2):
    for batch in range(20):
        if run.steps == {die_at} and generation == 0:
            kill()
        total += 1
        time.sleep(0.05)
        run.step()
        if run.should_stop:
            sys.exit()
"""


def test_epochs_that_start_at_the_step_are_refused_at_once(jobs: Jobs) -> None:
    assert jobs.run(EPOCH_LOOP.format(start="run.steps", die_at=None)) is Outcome.FAILED
    assert "run.epochs(N)" in jobs.group.ending.message


def test_a_resume_without_a_step_after_a_kill_is_incomplete(jobs: Jobs) -> None:
    assert jobs.run(EPOCH_LOOP.format(start="first", die_at=10)) is Outcome.FAILED
    assert jobs.group.ending.reason == "Incomplete"


def test_a_resume_without_a_step_after_a_suspend_is_incomplete(jobs: Jobs) -> None:
    script = EPOCH_LOOP.format(start="first", die_at=None)
    assert jobs.run(script, interrupt=SUSPEND) is Outcome.STOPPED
    assert jobs.run_next_attempt(script) is Outcome.FAILED
    assert jobs.group.ending.reason == "Incomplete"


SKIPS_FOR_A_FILE = """
import keepstep
run = keepstep.start()
run.restore(total=0)
Path("begun").touch()
while run.steps < 60 and not run.should_stop:
    time.sleep(0.05)
    run.step()
Path("done").touch()
"""


def test_a_restart_that_skips_its_unfinished_training_is_incomplete(jobs: Jobs) -> None:
    shell = "[ -e begun ] || python train.py"
    assert jobs.run(SKIPS_FOR_A_FILE, shell=shell, interrupt=SUSPEND) is Outcome.STOPPED
    assert jobs.run_next_attempt(SKIPS_FOR_A_FILE, shell=shell) is Outcome.FAILED
    assert "skipped its training" in jobs.group.ending.message


def test_a_restart_may_skip_its_finished_training(jobs: Jobs) -> None:
    shell = "[ -e done ] || { python train.py; kill -9 $$; }"
    assert jobs.run(SKIPS_FOR_A_FILE, shell=shell) is Outcome.SUCCEEDED, jobs.events


EVALUATES_AFTER_ITS_TRAINING = """
import keepstep
if not os.path.exists("final.pt"):
    run = keepstep.start()
    run.restore(total=0)
    while run.steps < 10:
        time.sleep(0.01)
        run.step()
    Path("final.pt").touch()
time.sleep(1.5)
generation or kill()
"""


def test_a_restart_may_skip_a_training_whose_process_was_killed_later(jobs: Jobs) -> None:
    assert jobs.run(EVALUATES_AFTER_ITS_TRAINING) is Outcome.SUCCEEDED, jobs.events
