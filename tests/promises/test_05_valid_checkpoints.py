"""Promise 5: a valid checkpoint is never lost, and wrong state is never loaded: none half-written, damaged, or another training's."""

from pathlib import Path

import pytest

from tests.promises import faults
from tests.promises.bare import train_bare
from tests.promises.cluster import WALK, Cluster, Job

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def saved_job(cluster: Cluster) -> Job:
    """A running job with at least three checkpoints. It repeats no step on purpose, so its steps show what it has loaded."""
    job = cluster.submit(WALK, checkpoint={"every_steps": 5}, restart={"verification": "skip"})
    job.wait_for_checkpoints(3)
    return job


def test_a_resume_skips_a_half_written_and_a_damaged_checkpoint(cluster: Cluster, saved_job: Job) -> None:
    saved_job.suspend()
    half_written, damaged, valid, *_ = saved_job.checkpoints()
    Path(half_written["url"], "manifest.json").unlink()
    faults.damage_weights(Path(damaged["url"]).iterdir())
    earlier_steps = len(saved_job.steps())
    cluster.client.resume(saved_job.id)

    assert saved_job.finish() == train_bare(WALK)
    assert saved_job.steps()[earlier_steps] == valid["step"] + 1


def test_a_job_whose_checkpoints_are_all_damaged_does_not_start_over(cluster: Cluster, saved_job: Job) -> None:
    saved_job.suspend()
    for checkpoint in saved_job.checkpoints():
        faults.damage_weights(Path(checkpoint["url"]).iterdir())
    earlier_steps = saved_job.steps()
    cluster.client.resume(saved_job.id)

    assert saved_job.wait_for_end()["reason"] == "NoValidCheckpoint"
    assert saved_job.steps() == earlier_steps


def test_a_retry_continues_a_failed_job_and_leaves_its_checkpoints_intact(cluster: Cluster, saved_job: Job) -> None:
    saved_job.leave_note("raise")
    saved_job.wait_for_state("FAILED")
    saved_steps = [checkpoint["step"] for checkpoint in saved_job.checkpoints()]
    retry = cluster.follow(cluster.client.retry(saved_job.id)["id"])

    assert retry.finish() == train_bare(WALK)
    assert retry.steps()[0] == saved_steps[0] + 1
    assert len(saved_steps) >= 3
    assert {cluster.client.verify_checkpoint(saved_job.id, step)["problem"] for step in saved_steps} == {None}


def test_after_nan_weights_a_job_returns_to_its_last_good_state(cluster: Cluster) -> None:
    job = cluster.submit(WALK, checkpoint={"every_steps": 5, "keep_last": 2})
    job.wait_for_checkpoints(2)
    job.leave_note("nan")

    assert job.finish() == train_bare(WALK)
    assert job.steps().count(1) == 1
    assert [incident["cause"] for incident in job.incidents()] == ["non_finite"]


def test_a_training_does_not_get_the_state_of_the_day_before(cluster: Cluster) -> None:
    job = cluster.submit("""for day in 2026-03-01 2026-03-02; do
        [ -e done-$day ] || python approach.py $day 20
        if mkdir killed; then kill -9 $$; fi
    done""")

    job.wait_for_state("SUCCEEDED")
    assert "2026-03-02 reached 2.00" in job.log()


def test_nor_does_a_named_one_if_the_day_before_was_killed_after_its_last_step(cluster: Cluster) -> None:
    days = "for day in 2026-03-01 2026-03-02; do [ -e done-$day ] || KEEPSTEP_STAGE=$day python approach.py $day 20; done"
    job = cluster.submit(days, hold_at=[20], checkpoint={"snapshot_every_steps": 1})
    job.wait_for_hold(20)
    faults.kill_rank(job, 0)

    job.wait_for_end()
    assert "2026-03-02 reached 2.00" in job.log()


def test_a_training_that_cannot_prove_a_state_to_be_its_own_stops(cluster: Cluster) -> None:
    days = "for day in 2026-03-01 2026-03-02; do if mkdir out-$day; then python approach.py $day 1000000000; fi; done"
    job = cluster.submit(days, checkpoint={"snapshot_every_steps": 1})
    job.wait_until("it has trained", lambda: (job.get()["step"] or 0) > 10)
    faults.kill_rank(job, 0)

    assert "KEEPSTEP_STAGE" in job.wait_for_state("FAILED")["message"]


def test_a_retry_that_skips_a_finished_day_is_refused(cluster: Cluster, tmp_path: Path) -> None:
    job = cluster.submit(f"if mkdir {tmp_path}/once; then day=2026-03-01; else day=2026-03-02; fi; python approach.py $day 20; true")
    job.wait_for_state("SUCCEEDED")
    retry = cluster.follow(cluster.client.retry(job.id)["id"])

    assert "KEEPSTEP_STAGE" in retry.wait_for_state("FAILED")["message"]


def test_a_retry_that_could_mean_either_of_two_trainings_is_refused(cluster: Cluster) -> None:
    job = cluster.submit("python approach.py pretrain-10 40 && python approach.py tune-50 20")
    job.wait_for_state("SUCCEEDED")
    retry = cluster.follow(cluster.client.retry(job.id, command=["python", "approach.py", "tune-50", "30"])["id"])

    assert "KEEPSTEP_STAGE" in retry.wait_for_state("FAILED")["message"]
