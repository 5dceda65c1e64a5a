"""Signing in and out, and what a session permits."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from api.pages.app import ROUTERS
from api.pages.routes.login import LOGIN_LIMIT, choose_redirect_path
from api.security import auth, credentials
from keepstep import Client
from orchestrator.accounts.store import KEEP_TICKETS_S
from tests.api.cli.calls import keepstep
from tests.api.conftest import TOKEN, NoCluster, Running, serving
from tests.api.pages.conftest import Visitor
from tests.orchestrator.make import ANN

pytestmark = pytest.mark.usefixtures("no_refusal_delay")
API = "/api/v1/jobs"


def routes() -> Iterator[tuple[str, str]]:
    for router in ROUTERS:
        for route in router.routes:
            yield from ((method, re.sub(r"{.*?}", "1", route.path)) for method in route.methods)


@pytest.mark.slow
def test_every_page_needs_a_session_and_every_form_its_csrf_value(stranger: Visitor, visitor: Visitor) -> None:
    for method, path in routes():
        assert auth.PAGES.match(path), path
        assert stranger.request(method, path).headers["Location"].startswith("/login"), path
    stranger.sign_in()
    (of_another,) = re.findall(r'name="csrf" value="(\w+)"', stranger.get("/nothing").text)
    for path in (path for method, path in routes() if method == "POST"):
        for form in ({}, {"csrf": "é"}, {"csrf": of_another}):
            assert visitor.post(path, data=form).status_code == 403, path


def test_sign_in_and_out(stranger: Visitor) -> None:
    form = stranger.get("/jobs?state=FAILED&label=a%3Db", follow_redirects=True)
    answer = stranger.sign_in(f" {TOKEN}\n", next=form.url.params["next"])
    assert answer.headers["Location"] == "/jobs?state=FAILED&label=a%3Db"
    cookie, *attributes = answer.headers["Set-Cookie"].split("; ")
    assert TOKEN not in cookie
    assert set(attributes) == {"HttpOnly", "Max-Age=604800", "Path=/", "SameSite=lax"}
    assert stranger.get("/").headers["Location"] == stranger.get("/login").headers["Location"] == "/jobs"
    assert stranger.get(API).status_code == 200
    assert stranger.submit("/logout").headers["Location"] == "/login"
    assert stranger.get(API).status_code == 401
    assert "; Secure" in stranger.post("/login", data={"token": TOKEN}, headers={"X-Forwarded-Proto": "https"}).headers["Set-Cookie"]


@pytest.mark.parametrize("wanted", ["", "//evil.test", "/\\evil.test", "/\t/evil.test", "https://evil.test", "javascript:1", "/a\r\nb: c"])
def test_the_login_leads_to_no_other_site(wanted: str) -> None:
    assert choose_redirect_path(wanted) == "/jobs"


@pytest.mark.slow
def test_every_kind_of_guess_is_refused_and_delayed(server: Running, stranger: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credentials, "REFUSE_S", 0.1)
    ours, theirs = (credentials.CredentialVerifier(token, server.control) for token in (TOKEN, "the token of another server"))
    assert ours.sessions.cookie != theirs.sessions.cookie
    answers = [(stranger.sign_in("é"), 403)]
    answers += [
        (stranger.get("/login", params={"code": code}), 403) for code in ("é.é", theirs.links.create(ANN), ours.sessions.create(ANN))
    ]
    for path, cookie, status in ((API, ours.links.create(ANN), 401), ("/jobs", theirs.sessions.create(ANN), 303), ("/login", TOKEN, 200)):
        answers.append((stranger.get(path, headers={"Cookie": f"{ours.sessions.cookie}={cookie}"}), status))
    for answer, status in answers:
        assert (answer.status_code, "Set-Cookie" in answer.headers) == (status, False), answer.url
        assert answer.elapsed.total_seconds() >= 0.09


def test_links_and_sessions_expire(server: Running, visitor: Visitor, stranger: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
    link, now = Client().login_link(), server.control.clock.now()
    monkeypatch.setattr(server.control.clock, "now", lambda: now + credentials.LINK_S + 1)
    assert (stranger.get(link).status_code, visitor.get(API).status_code) == (403, 200)
    assert visitor.post("/api/v1/login-links").json()["code"] == "token_required"
    monkeypatch.setattr(server.control.clock, "now", lambda: now + credentials.SESSION_S + 1)
    assert visitor.get(API).status_code == 401


def test_another_server_accepts_the_session_but_not_the_used_link(tmp_path: Path, upgraded: Path) -> None:
    with serving(tmp_path, upgraded, NoCluster()) as first, Visitor(first.address) as visitor:
        used, unused = (first.http.post("/api/v1/login-links").json()["path"] for _ in range(2))
        assert visitor.get(f"{used}&next=//evil.test").headers["Location"] == "/jobs"
    (tmp_path / "second").mkdir()
    with serving(tmp_path / "second", tmp_path / "keepstep.db", NoCluster()) as second, Visitor(second.address) as other:
        assert "already used" in other.get(used).text
        assert other.get(unused).status_code == 303
        other.cookies = visitor.cookies
        assert other.get(API).status_code == 200


def test_a_session_permits_changes_only_from_our_own_pages(server: Running, visitor: Visitor) -> None:
    del visitor.headers["Origin"]
    for headers, status in (
        ({}, 403),
        ({"Origin": "null"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Sec-Fetch-Site": "cross-site", "Origin": server.address}, 403),
        ({"Origin": server.address}, 201),
        ({"Sec-Fetch-Site": "same-origin", "Origin": "https://proxy.test", "Authorization": "Basic for-the-proxy"}, 201),
        ({"Origin": server.address, "Authorization": "Bearer wrong"}, 401),
    ):
        assert visitor.post(API, json=server.spec(), headers=headers).status_code == status, headers


def test_no_other_site_may_frame_or_read_an_answer(visitor: Visitor) -> None:
    for path in ("/jobs", "/login", "/docs", API, "/no-such-page"):
        headers = visitor.get(path, headers={"Origin": "https://other.test"}).headers
        assert "frame-ancestors 'none'" in headers["Content-Security-Policy"], path
        assert headers["Cross-Origin-Resource-Policy"] == "same-origin", path
        assert "Access-Control-Allow-Origin" not in headers, path


def test_only_a_small_login_form_is_read(server: Running) -> None:
    form = f"&token={TOKEN}".rjust(LOGIN_LIMIT.size, "x")
    headers = {"Content-Type": "application/x-www-form-urlencoded"}
    assert server.http.post("/login", content=form, headers=headers).status_code == 303
    assert server.http.post("/login", content=f"x{form}", headers=headers).status_code == 413
    assert server.http.post("/login", files={"token": (None, form)}).status_code == 413
    assert server.http.post("/login", files={"token": ("file", TOKEN)}).status_code == 400


def test_open_gives_the_browser_a_private_file(server: Running, stranger: Visitor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    monkeypatch.setenv("DISPLAY", ":0")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    job = server.submit()
    link = keepstep("open", job["name"]).stdout.strip()
    assert json.loads(keepstep("open", "--json").stdout)["url"].endswith("&next=/jobs")
    (file,) = (Path(url.removeprefix("file://")) for url in opened)
    assert file.stat().st_mode & 0o077 == 0
    assert link.replace("&", "&amp;") in file.read_text()
    assert stranger.get(link).headers["Location"] == f"/jobs/{job['id']}"


def test_signing_out_revokes_copies_of_the_cookie(visitor: Visitor, stranger: Visitor) -> None:
    stranger.cookies = visitor.cookies
    assert stranger.poll("/jobs").status_code == 200
    visitor.submit("/logout")
    assert [stranger.poll(path).status_code for path in (API, "/jobs", "/login")] == [401, 303, 200]
    stranger.sign_in()
    assert stranger.get(API).status_code == 200
    assert KEEP_TICKETS_S > credentials.SESSION_S


def test_a_sign_out_holds_during_an_outage(server: Running, visitor: Visitor) -> None:
    (session,) = re.findall(r'name="csrf" value="(\w+)"', visitor.get("/nothing").text)
    now = server.control.clock.now()
    server.control.store.accounts.use_ticket(session, now)
    with server.without_database():
        assert visitor.get("/submit").status_code == visitor.get(API).json()["status"] == 503
    assert visitor.get("/submit").status_code == 303


def test_signing_out_without_the_database_removes_the_cookie(server: Running, visitor: Visitor) -> None:
    with server.without_database():
        assert "stay valid" in visitor.submit("/logout").text
    assert not visitor.cookies
