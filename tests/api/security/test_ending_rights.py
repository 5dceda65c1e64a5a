"""What ends with a token or a user, and what stays."""

from collections.abc import Iterator

import pytest

from tests.api.security.conftest import Team

pytestmark = pytest.mark.slow


def test_a_removed_user_loses_all_tokens(team: Team) -> None:
    ada = team.add("ada", "admin")
    second = team.client(ada.post("/tokens", json={"name": "ci"}).json()["token"])
    team.server.http.delete("/api/v1/users/ada").raise_for_status()
    assert ada.get("/me").status_code == 401
    assert second.get("/me").status_code == 401


@pytest.mark.parametrize("how", ["remove", "demote"])
def test_users_and_targets_outlast_the_admin_who_added_them(team: Team, how: str) -> None:
    ada, admin = team.add("ada", "admin"), team.server.http
    bob = team.client(ada.post("/users", json={"name": "bob", "role": "viewer"}).json()["token"])
    ada.post("/targets", json={"name": "pager", "project": "*", "url": "https://example.com/hook"}).raise_for_status()
    if how == "remove":
        admin.delete("/api/v1/users/ada").raise_for_status()
    else:
        admin.post("/api/v1/users/ada", json={"role": "viewer"}).raise_for_status()
    assert bob.get("/me").status_code == 200
    assert [target["name"] for target in admin.get("/api/v1/targets").json()["items"]] == ["pager"]


@pytest.mark.parametrize("how", ["remove", "demote"])
def test_a_request_is_refused_if_its_user_loses_the_right_while_sending_the_body(team: Team, how: str) -> None:
    ada, admin = team.add("ada", "admin"), team.server.http

    def slow_body() -> Iterator[bytes]:
        yield b"{"
        while not team.audit(user="ada"):  # until the server has accepted her token
            pass
        if how == "remove":
            admin.delete("/api/v1/users/ada").raise_for_status()
        else:
            admin.post("/api/v1/users/ada", json={"role": "submitter"}).raise_for_status()
        yield b'"name": "late", "framework": "plain", "command": ["true"]}'

    answer = ada.post("/jobs", content=slow_body(), headers={"Content-Type": "application/json"})
    assert (answer.status_code, admin.get("/api/v1/jobs").json()["items"]) == (403, []), answer.text
