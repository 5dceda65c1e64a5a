"""A job that has failed, and the code of a call that is refused."""

from typing import Any

import pytest

from orchestrator.errors import NotFoundError, RefusedError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from tests.orchestrator.control_plane import SimulatedPlane


def error_code(call: Any, *arguments: Any) -> str:
    with pytest.raises((NotFoundError, RefusedError)) as caught:
        call(*arguments)
    return str(caught.value.code)


def failed_job(control_plane: SimulatedPlane, **changes: Any) -> Job:
    """A job that has made checkpoints of steps 20 and 40, and a final one after an error made it fail."""
    job = control_plane.submit(command=["train", "100"], restart={"max_user_errors": 0}, **changes)
    while (control_plane.service.job(job.id).checkpoint_step or 0) < 40:
        control_plane.run_passes()
    control_plane.cluster.groups[job.id, 1].rank_fails("bug", control_plane.clock.now())
    control_plane.run_passes(10)
    ended = control_plane.service.job(job.id)
    assert (ended.state, ended.reason) == (JobState.FAILED, "UserError")
    return ended
