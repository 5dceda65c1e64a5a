"""Which of a project's secrets reach the groups of its jobs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from cryptography.fernet import Fernet

from orchestrator.accounts.service.project_users import ProjectUsers
from orchestrator.accounts.service.projects import ProjectService
from orchestrator.database.vault import FernetVault
from orchestrator.jobs.model.entities import Job
from tests.orchestrator.control_plane import KEY
from tests.orchestrator.jobs.loop.conftest import Lab
from tests.orchestrator.make import ROOTS, spec

SECRETS = {"TOKEN": "first-value", "OTHER": "other-value"}


def set_secrets(lab: Lab, **secrets: str | None) -> None:
    users = ProjectUsers(lab.store, ROOTS, range(0))
    ProjectService(lab.store, lab.wake, ROOTS, users, FernetVault(lambda _: [KEY])).set("vision", {"secrets": secrets})


def submit(lab: Lab, **fields: Any) -> Job:
    return lab.submission.submit(spec(command=["train", "400"], project="vision", **fields), None, "")[0]


def given(lab: Lab, job: Job) -> dict[str, str]:
    lab.until(job, lambda now: now.step)
    (secrets,) = lab.cluster.secrets.values()
    return secrets


@pytest.fixture
def ended(lab: Lab) -> Job:
    set_secrets(lab, **SECRETS)
    job = submit(lab)
    lab.service.cancel(job.id)
    return lab.until(job)


def test_the_own_variables_of_a_job_win(lab: Lab) -> None:
    set_secrets(lab, **SECRETS, THIRD="third-value")
    job = submit(lab, secrets={"TOKEN": "own-value"}, env={"OTHER": "plain"})
    assert given(lab, job) == {"TOKEN": "own-value", "THIRD": "third-value"}


def test_a_waiting_job_gets_new_values_but_no_new_names(lab: Lab) -> None:
    set_secrets(lab, **SECRETS)
    job = submit(lab)
    set_secrets(lab, TOKEN="second-value", OTHER=None, ADDED="added-value")
    assert given(lab, job) == {"TOKEN": "second-value"}


def test_a_change_of_a_running_job_keeps_them(lab: Lab) -> None:
    set_secrets(lab, **SECRETS)
    job = submit(lab, secrets={"OWN": "old-value"})
    given(lab, job)
    lab.service.change(job.id, {"secrets.OWN": "new-value"})
    lab.look(3)
    assert given(lab, job) == SECRETS | {"OWN": "new-value"}


def test_a_retry_gets_the_current_secrets(lab: Lab, ended: Job) -> None:
    set_secrets(lab, OTHER=None, ADDED="added-value")
    assert given(lab, lab.submission.retry(ended.id)[0]) == {"TOKEN": "first-value", "ADDED": "added-value"}


def test_no_secret_follows_a_retry_into_another_project(lab: Lab, ended: Job) -> None:
    assert given(lab, lab.submission.retry(ended.id, changes={"project": "default"})[0]) == {}


def test_a_job_waits_until_a_secret_of_a_lost_key_is_replaced(lab: Lab) -> None:
    set_secrets(lab, TOKEN="first-value")
    sealed = FernetVault(lambda _: [Fernet.generate_key().decode()]).seal({"TOKEN": "first-value"})
    lab.store.projects.save(replace(lab.store.projects.all()["vision"], sealed_secrets={"TOKEN": sealed}), ["sealed_secrets"])
    job = submit(lab)
    assert "project set vision --secret TOKEN" in lab.until(job, lambda now: now.reason == "NeedsAction").message
    set_secrets(lab, TOKEN="second-value")
    assert given(lab, job) == {"TOKEN": "second-value"}
