"""Which of a project's secrets reach the groups of its jobs."""

from dataclasses import replace
from typing import Any

import pytest
from cryptography.fernet import Fernet

from orchestrator.accounts.service.project_users import ProjectUsers
from orchestrator.accounts.service.projects import ProjectService
from orchestrator.database.vault import FernetVault
from orchestrator.jobs.model.entities import Job
from tests.orchestrator.control_plane import KEY
from tests.orchestrator.jobs.loop.conftest import PricedPlane
from tests.orchestrator.make import ROOTS, spec

SECRETS = {"TOKEN": "first-value", "OTHER": "other-value"}


def set_secrets(priced_plane: PricedPlane, **secrets: str | None) -> None:
    users = ProjectUsers(priced_plane.store, ROOTS, range(0))
    ProjectService(priced_plane.store, priced_plane.wake, ROOTS, users, FernetVault(lambda _: [KEY])).set("vision", {"secrets": secrets})


def submit(priced_plane: PricedPlane, **fields: Any) -> Job:
    return priced_plane.submission.submit(spec(command=["train", "400"], project="vision", **fields), None, "")[0]


def delivered_secrets(priced_plane: PricedPlane, job: Job) -> dict[str, str]:
    priced_plane.until(job, lambda now: now.step)
    (secrets,) = priced_plane.cluster.secrets.values()
    return secrets


@pytest.fixture
def cancelled_job(priced_plane: PricedPlane) -> Job:
    set_secrets(priced_plane, **SECRETS)
    job = submit(priced_plane)
    priced_plane.service.cancel(job.id)
    return priced_plane.until(job)


def test_the_own_variables_of_a_job_win(priced_plane: PricedPlane) -> None:
    set_secrets(priced_plane, **SECRETS, THIRD="third-value")
    job = submit(priced_plane, secrets={"TOKEN": "own-value"}, env={"OTHER": "plain"})
    assert delivered_secrets(priced_plane, job) == {"TOKEN": "own-value", "THIRD": "third-value"}


def test_a_waiting_job_gets_new_values_but_no_new_names(priced_plane: PricedPlane) -> None:
    set_secrets(priced_plane, **SECRETS)
    job = submit(priced_plane)
    set_secrets(priced_plane, TOKEN="second-value", OTHER=None, ADDED="added-value")
    assert delivered_secrets(priced_plane, job) == {"TOKEN": "second-value"}


def test_a_change_of_a_running_job_keeps_its_project_secrets(priced_plane: PricedPlane) -> None:
    set_secrets(priced_plane, **SECRETS)
    job = submit(priced_plane, secrets={"OWN": "old-value"})
    delivered_secrets(priced_plane, job)
    priced_plane.service.change(job.id, {"secrets.OWN": "new-value"})
    priced_plane.run_passes(3)
    assert delivered_secrets(priced_plane, job) == SECRETS | {"OWN": "new-value"}


def test_a_retry_gets_the_current_secrets(priced_plane: PricedPlane, cancelled_job: Job) -> None:
    set_secrets(priced_plane, OTHER=None, ADDED="added-value")
    assert delivered_secrets(priced_plane, priced_plane.submission.retry(cancelled_job.id)[0]) == {
        "TOKEN": "first-value",
        "ADDED": "added-value",
    }


def test_no_secret_follows_a_retry_into_another_project(priced_plane: PricedPlane, cancelled_job: Job) -> None:
    assert delivered_secrets(priced_plane, priced_plane.submission.retry(cancelled_job.id, changes={"project": "default"})[0]) == {}


def test_a_job_waits_until_a_secret_of_a_lost_key_is_replaced(priced_plane: PricedPlane) -> None:
    set_secrets(priced_plane, TOKEN="first-value")
    sealed = FernetVault(lambda _: [Fernet.generate_key().decode()]).seal({"TOKEN": "first-value"})
    priced_plane.store.projects.save(
        replace(priced_plane.store.projects.all()["vision"], sealed_secrets={"TOKEN": sealed}), ["sealed_secrets"]
    )
    job = submit(priced_plane)
    assert "project set vision --secret TOKEN" in priced_plane.until(job, lambda now: now.reason == "NeedsAction").message
    set_secrets(priced_plane, TOKEN="second-value")
    assert delivered_secrets(priced_plane, job) == {"TOKEN": "second-value"}
