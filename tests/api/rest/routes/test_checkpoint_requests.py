"""The answer to "save now" is the checkpoint with the present state, or the reason why none comes."""

from dataclasses import replace

import pytest

from orchestrator.errors import RefusedError
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.service.live_jobs import CheckpointRequest
from tests.api.conftest import Running
from tests.api.server_state import change_job, store_checkpoints


@pytest.fixture
def at_step_10(server: Running) -> CheckpointRequest:
    job_id = server.submit()["id"]
    change_job(server, job_id, state=JobState.RUNNING, attempt=1)
    return CheckpointRequest(job_id, attempt=1, step=10, at=server.control.clock.now())


@pytest.mark.parametrize(("step", "is_answer"), [(9, False), (10, True), (12, True)])
def test_only_a_checkpoint_of_that_step_or_later_answers(
    server: Running, at_step_10: CheckpointRequest, step: int, is_answer: bool
) -> None:
    store_checkpoints(server, at_step_10.job_id, [step], numbers=1)

    assert (server.control.services.checkpoints.find_requested(at_step_10) is not None) == is_answer


def test_a_checkpoint_that_a_rollback_has_left_is_no_answer(server: Running, at_step_10: CheckpointRequest) -> None:
    [earlier] = store_checkpoints(server, at_step_10.job_id, [20], numbers=1)
    server.control.store.relist(at_step_10.job_id, [replace(earlier, ruined=True)], ())

    assert server.control.services.checkpoints.find_requested(at_step_10) is None


def test_a_failed_save_ends_the_wait_with_its_cause(server: Running, at_step_10: CheckpointRequest) -> None:
    services = server.control.services
    failure = JobEvent(at_step_10.job_id, at_step_10.at + 1, "CheckpointFailed", "step 12: DISK_FULL")
    services.jobs.add_event(services.jobs.job(at_step_10.job_id), failure)

    with pytest.raises(RefusedError, match="DISK_FULL"):
        services.checkpoints.find_requested(at_step_10)


def test_a_job_that_has_left_its_nodes_ends_the_wait(server: Running, at_step_10: CheckpointRequest) -> None:
    change_job(server, at_step_10.job_id, state=JobState.FAILED, ended_at=at_step_10.at)

    with pytest.raises(RefusedError, match="left its nodes"):
        server.control.services.checkpoints.find_requested(at_step_10)
