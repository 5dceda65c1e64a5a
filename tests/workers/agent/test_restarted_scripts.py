"""Real groups restart scripts that save their own files, and that are killed in the middle of a save."""

import pytest

from keepstep.launcher.command.command_line import split_command
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture
from tests.workers.local_jobs import Jobs
from tests.workers.local_jobs import jobs as jobs  # a fixture
from workers.contract.group_spec import ResumePolicy
from workers.contract.messages import Outcome

pytestmark = pytest.mark.exhaustive

SAVES_AND_DIES = """
if sys.argv[1:] == ["--continue"]:
    Path(f"result-{rank}").write_text(Path("state").read_text())
    sys.exit()
time.sleep(600 * rank)
Path("state").write_text("step 7")
kill()
"""
DIES_DURING_SECOND_SAVE = """
if generation == 0:
    Path("step-1").write_bytes(pickle.dumps("one"))
    with open("step-2", "wb", buffering=0) as file:
        file.write(pickle.dumps("two" * 99)[:-9])
        kill()
Path("result").write_text(pickle.loads(Path(sys.argv[1].removeprefix("from=")).read_bytes()))
"""
CONTINUE = ResumePolicy("state", ("--continue",))
FROM_NEWEST = ResumePolicy("step-*", ("from={newest}",))


def test_all_nodes_go_on_from_the_checkpoint(jobs: Jobs) -> None:
    assert jobs.run(SAVES_AND_DIES, CONTINUE, nodes=2) is Outcome.SUCCEEDED
    assert jobs.download("work/result-0") == jobs.download("work/result-1") == b"step 7"


@pytest.mark.parametrize("storage", ["disk", "s3"])
def test_a_retry_and_a_new_attempt_resume_from_the_scripts_checkpoint(jobs: Jobs, storage: str, request: pytest.FixtureRequest) -> None:
    root = request.getfixturevalue("s3_url") if storage == "s3" else jobs.folder
    assert jobs.run(SAVES_AND_DIES, CONTINUE, storage_url=f"{root}/first", max_infrastructure=0) is Outcome.LOST
    retry = {"storage_url": f"{root}/retry", "continued_url": f"{root}/first"}
    attempt = {"storage_url": f"{root}/first", "job_id": jobs.spec.job_id, "attempt": 2, "first_generation": 1}
    for changes in (retry, attempt):
        assert jobs.run(SAVES_AND_DIES, CONTINUE, max_infrastructure=0, **changes) is Outcome.SUCCEEDED, jobs.events
        assert jobs.download("work/result-0") == b"step 7"


WRITES_BEST = """
if not rank:
    Path("out").mkdir()
    for name in ("out/best", "out/old", "notes", "state"):
        Path(name).write_text("first")
    time.sleep(0.1)
    kill()
time.sleep(600)
"""
DELETES_AND_OVERWRITES = """
Path(f"seen-{generation}-{rank}").write_text(f'{sorted(os.listdir("out"))} {Path("out/best").read_text()} {os.path.exists("notes")}')
if not generation:
    os.remove("out/old")
    Path("out/best").write_text("second")
    kill()
"""


@pytest.mark.parametrize("storage", ["disk", "s3"])
def test_a_retry_gets_the_outputs_of_a_failed_job_once(jobs: Jobs, storage: str, request: pytest.FixtureRequest) -> None:
    root = request.getfixturevalue("s3_url") if storage == "s3" else jobs.folder
    common = {"outputs": {"model": "out"}, "max_infrastructure": 0}
    jobs.run(WRITES_BEST, CONTINUE, storage_url=f"{root}/first", **common)
    first = jobs.spec
    retry = common | {"storage_url": f"{root}/retry", "continued_url": f"{root}/first"}
    assert jobs.run(DELETES_AND_OVERWRITES, CONTINUE, **retry) is Outcome.LOST
    moved = {"job_id": jobs.spec.job_id, "attempt": 2, "first_generation": 1}
    assert jobs.run(DELETES_AND_OVERWRITES, CONTINUE, **retry, **moved) is Outcome.SUCCEEDED, jobs.events
    assert jobs.download("work/seen-0-0") == b"['best', 'old'] first False"
    assert jobs.download("work/seen-1-0") == b"['best'] second False"
    jobs.spec = first
    assert jobs.download("work/out/best") == b"first"


def test_a_retry_that_finds_no_checkpoint_gets_no_outputs(jobs: Jobs) -> None:
    common = {"outputs": {"model": "out"}, "max_infrastructure": 0}
    jobs.run(WRITES_BEST, None, storage_url=f"{jobs.folder}/first", **common)
    script = 'Path("out").mkdir(); Path("out/new").write_text("x")'
    assert jobs.run(script, FROM_NEWEST, continued_url=f"{jobs.folder}/first", **common) is Outcome.SUCCEEDED, jobs.events


def test_a_script_that_fails_on_the_newest_gets_the_one_before(jobs: Jobs) -> None:
    assert (
        jobs.run(DIES_DURING_SECOND_SAVE, FROM_NEWEST, command=tuple(split_command('cd . && exec python train.py "$@"')))
        is Outcome.SUCCEEDED
    )
    assert jobs.download("work/result") == b"one"
    assert "because the script failed on step-2" in jobs.events


def test_wrong_arguments_cost_no_checkpoint(jobs: Jobs) -> None:
    assert jobs.run(DIES_DURING_SECOND_SAVE, ResumePolicy("step-*", ("form={newest}",))) is Outcome.FAILED
    assert (jobs.group.ending.reason, jobs.group.generation.number) == ("UserError", 2)
    assert sorted(path.name for path in jobs.folder.glob("job/work/step-*")) == ["step-1", "step-2"]


def test_a_job_with_snapshots_gets_no_arguments(jobs: Jobs) -> None:
    script = """
import keepstep
assert not sys.argv[1:]
Path("state").write_text(f"from {generation}")
run = keepstep.start()
state = run.restore(state={"w": 1}).state
run.step(state=state)
generation or kill()
"""
    assert jobs.run(script, CONTINUE) is Outcome.SUCCEEDED, jobs.events


def test_a_later_training_without_snapshots_gets_the_arguments(jobs: Jobs) -> None:
    script = """
import keepstep
from keepstep.protocol.report import NEVER_RESTORES
from keepstep.run.step_down import step_down
run = keepstep.start()
state = run.restore(state={"w": 1}).state
assert (run.steps, sys.argv[1:]) == (generation, ["--continue"] * generation)
generation or run.step(state=state)
step_down(NEVER_RESTORES)
Path("state").write_text("step 7")
generation or kill()
"""
    assert jobs.run(script, CONTINUE) is Outcome.SUCCEEDED, jobs.events
