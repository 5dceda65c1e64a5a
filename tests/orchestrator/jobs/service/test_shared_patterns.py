"""Two active jobs never resume from the same files."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from orchestrator.accounts.model import UserRole
from orchestrator.accounts.principal import Principal
from orchestrator.errors import RefusedError
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.service.submission import new_job_id
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.control_plane import SimulatedPlane
from tests.orchestrator.jobs.service.outcomes import error_code
from tests.orchestrator.make import job, spec

PATTERN = "/shared/run/epoch_*"


def resuming(when: str = PATTERN) -> dict[str, Any]:
    return {"restart": {"resume": {"when": when}}}


@pytest.mark.parametrize("when", [PATTERN, "//shared//run/./epoch_*/", "/shared/**/epoch_*", "/shared/run/epoch_7"])
def test_submit_and_plan_refuse_a_second_job_and_name_the_first(control_plane: SimulatedPlane, when: str) -> None:
    first = control_plane.submit(**resuming())
    with pytest.raises(RefusedError, match=f"restart.resume.when: job {first.id}"):
        control_plane.submit(**resuming(when))
    assert error_code(control_plane.planner.plan, spec(**resuming(when))) == "checkpoint_in_use"


@pytest.mark.parametrize("patterns", [("out/*", "out/*"), ("$KEEPSTEP_CHECKPOINT_DIR/*",) * 2, (PATTERN, "/shared/other/epoch_*")])
def test_jobs_with_their_own_files_run_side_by_side(control_plane: SimulatedPlane, patterns: tuple[str, str]) -> None:
    for when in patterns:
        control_plane.submit(**resuming(when))


def test_a_suspended_job_keeps_its_files_and_an_ended_one_does_not(control_plane: SimulatedPlane) -> None:
    first = control_plane.submit(**resuming())
    control_plane.service.suspend(first.id)
    control_plane.run_passes(2)
    assert error_code(lambda: control_plane.submit(**resuming())) == "checkpoint_in_use"
    control_plane.service.cancel(first.id)
    control_plane.run_passes(2)
    control_plane.submit(**resuming())
    assert error_code(control_plane.submission.retry, first.id) == "checkpoint_in_use"


def test_a_repeated_request_returns_its_job(control_plane: SimulatedPlane) -> None:
    first, _ = control_plane.submission.submit(spec(**resuming()), "key", "")
    assert control_plane.submission.submit(spec(**resuming()), "key", "")[0].id == first.id


def test_a_chain_may_share_its_files_but_not_two_branches(control_plane: SimulatedPlane) -> None:
    first = control_plane.submit(**resuming())
    between = control_plane.submit(after=[{"job": first.id}])
    last = resuming() | {"after": [{"job": between.id}]}
    control_plane.submit(**last)
    assert error_code(lambda: control_plane.submit(**last)) == "checkpoint_in_use"


def test_a_job_of_another_project_is_not_named(control_plane: SimulatedPlane) -> None:
    first = control_plane.submit(**resuming())
    outsider = Principal("ann", "ann", UserRole.SUBMITTER, frozenset({"vision"}))
    with pytest.raises(RefusedError) as refusal:
        control_plane.store.references.refuse_shared_pattern(first.spec, outsider)
    assert first.id not in str(refusal.value)


def test_a_race_admits_one_job(store: SqlStore) -> None:
    def submit(_: int) -> bool:
        new = job(id=new_job_id(), spec=spec(**resuming()))
        try:
            return store.add_job(new, JobEvent(new.id, 0.0, "Queued", ""), None, "")[1]
        except RefusedError:
            return False

    with ThreadPoolExecutor(6) as pool:
        assert sum(pool.map(submit, range(6))) == 1
