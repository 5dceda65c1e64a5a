"""A job that has failed, and the code of a call that is refused."""

from __future__ import annotations

from typing import Any

import pytest

from orchestrator.errors import NotFoundError, RefusedError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from tests.orchestrator.control_plane import Place


def error_code(call: Any, *arguments: Any) -> str:
    with pytest.raises((NotFoundError, RefusedError)) as caught:
        call(*arguments)
    return str(caught.value.code)


def failed_job(place: Place, **changes: Any) -> Job:
    """A job that has made checkpoints of steps 20 and 40, and a final one after an error made it fail."""
    job = place.submit(command=["train", "100"], restart={"max_user_errors": 0}, **changes)
    while (place.service.job(job.id).checkpoint_step or 0) < 40:
        place.look()
    place.cluster.groups[job.id, 1].rank_fails("bug", place.clock.now())
    place.look(10)
    ended = place.service.job(job.id)
    assert (ended.state, ended.reason) == (JobState.FAILED, "UserError")
    return ended
