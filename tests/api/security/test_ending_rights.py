"""What came from a token or a user ends with them."""

from __future__ import annotations

from collections.abc import Iterator

import httpx
import pytest

from tests.api.security.conftest import Team

pytestmark = pytest.mark.slow


def add_token(team: Team, creator: httpx.Client, **fields: str) -> httpx.Client:
    return team.client(creator.post("/tokens", json={"name": "child", **fields}).raise_for_status().json()["token"])


def add_target(creator: httpx.Client, name: str) -> None:
    creator.post("/targets", json={"name": name, "project": "*", "url": "https://example.com/hook"}).raise_for_status()


@pytest.mark.parametrize("how", ["revoke", "remove", "demote"])
def test_rights_end_together(team: Team, how: str) -> None:
    ada, olga = team.add("ada", "admin"), team.add("olga", "admin")
    first_id = ada.get("/tokens").json()["items"][0]["id"]
    child = add_token(team, ada)
    as_olga = add_token(team, child, user="olga")
    team.tokens["eve"] = as_olga.post("/users", json={"name": "eve", "role": "operator"}).json()["token"]
    eve, session = team.client(team.tokens["eve"]), team.browser("eve")
    link = eve.post("/login-links").json()["path"]
    for name, creator in {"of-ada": child, "of-eve": eve, "of-olga": olga}.items():
        add_target(creator, name)

    if how == "demote":
        olga.post("/users/ada", json={"role": "submitter"}).raise_for_status()
    else:
        olga.delete(f"/tokens/{first_id}" if how == "revoke" else "/users/ada").raise_for_status()

    assert [target["name"] for target in olga.get("/targets").json()["items"]] == ["of-olga"]
    assert "target of-eve" in str(team.audit()[-1]["detail"])
    assert [client.get("/me").status_code for client in (child, as_olga, eve)] == [200 if how == "demote" else 401, 401, 401]
    late = team.browser()
    late.get(link)
    assert [browser.get("/api/v1/me").status_code for browser in (session, late)] == [401, 401]


@pytest.mark.parametrize("how", ["remove", "demote"])
def test_a_body_that_ends_after_the_rights_changes_nothing(team: Team, how: str) -> None:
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
