"""OpenID Connect against a real local provider."""

import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import expect

from api.security.single_sign_on import OidcProvider
from orchestrator.settings import load_server_settings
from tests.api.conftest import NoCluster, serving
from tests.api.identity_provider import identity_provider
from tests.api.security.conftest import Team
from tests.browser import browser as real_browser


@pytest.fixture(scope="module")
def issuer() -> Iterator[str]:
    with identity_provider() as address:
        yield address


@pytest.fixture
def team(tmp_path: Path, upgraded: Path, issuer: str, no_refusal_delay: None) -> Iterator[Team]:
    provider = OidcProvider(load_server_settings(tmp_path, oidc_issuer=issuer, oidc_client_id="keepstep", oidc_client_secret="secret"))
    with serving(tmp_path, upgraded, NoCluster(), provider) as server, ExitStack() as stack:
        (team := Team(server, stack)).add("ann@example.com", "submitter", "vision")
        yield team


def sign_in_at_provider(browser: httpx.Client, sub: str) -> str:
    """Sign in at the provider, and return where it sends the browser."""
    there = browser.get("/login/sso", params={"next": "/projects"}).headers["location"]
    assert "code_challenge=" in there
    return httpx.post(there, data={"sub": sub}, trust_env=False, verify=False).headers["location"]


@pytest.mark.slow
def test_a_known_user_signs_in_and_can_be_revoked(team: Team) -> None:
    browser = team.browser()
    assert "/login/sso" in browser.get("/login").text
    assert browser.get(sign_in_at_provider(browser, "ann")).headers["location"] == "/projects"
    assert browser.get("/api/v1/me").json() == {"name": "ann@example.com", "role": "submitter", "projects": ["vision"]}
    (login,) = team.audit(action="Login")
    team.server.http.delete(f"/api/v1/tokens/{login['token_id']}").raise_for_status()
    assert browser.get("/jobs").status_code == 303


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sub", "why"),
    [("forger", "has not verified"), ("silent", "has not verified"), ("stranger", "has no user stranger@"), ("admin", "no email address")],
)
def test_a_refused_sign_in_shows_and_audits_its_reason(team: Team, sub: str, why: str) -> None:
    browser = team.browser()
    answer = browser.get(sign_in_at_provider(browser, sub))
    assert (answer.status_code, why in answer.text, browser.get("/jobs").status_code) == (403, True, 303)
    assert why in str(team.audit(action="LoginFailed")[0]["detail"])


@pytest.mark.slow
def test_the_providers_answer_works_only_in_the_browser_that_asked(team: Team) -> None:
    victim = team.browser()
    victim.get("/login/sso")
    assert victim.get(sign_in_at_provider(team.browser(), "ann")).status_code == 403


@pytest.mark.slow
def test_only_the_provider_can_put_its_error_on_the_login_page(team: Team) -> None:
    browser = team.browser()
    state = httpx.URL(browser.get("/login/sso").headers["location"]).params["state"]
    error = {"error": "denied", "error_description": "ask the help desk"}
    assert "help desk" not in browser.get("/login/sso/callback", params=error | {"state": "guessed"}).text
    assert "help desk" in browser.get("/login/sso/callback", params=error | {"state": state}).text


@pytest.mark.slow
def test_a_stranger_cannot_keep_the_server_busy_with_loading_certificates(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    browser, loads = team.browser(), []
    monkeypatch.setenv("SSL_CERT_FILE", "authorities.pem")
    monkeypatch.setattr(ssl.SSLContext, "load_verify_locations", lambda *arguments: loads.append(arguments))
    assert (browser.get("/login/sso").status_code, loads) == (302, [])


@pytest.mark.slow
def test_abandoned_sign_ins_cannot_take_all_file_descriptors(tmp_path: Path, upgraded: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    monkeypatch.setattr("api.security.single_sign_on.MAX_SIGN_INS", 4)
    with ExitStack() as stack:
        silent = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        silent.settimeout(30)
        issuer = f"http://127.0.0.1:{silent.getsockname()[1]}"
        provider = OidcProvider(load_server_settings(tmp_path, oidc_issuer=issuer, oidc_client_id="keepstep", oidc_client_secret="secret"))
        server = stack.enter_context(serving(tmp_path, upgraded, NoCluster(), provider))
        for _ in range(4):
            with socket.create_connection(("127.0.0.1", server.http.base_url.port or 0)) as stranger:
                stranger.sendall(b"GET /login/sso HTTP/1.1\r\nHost: a\r\n\r\n")
                stack.enter_context(silent.accept()[0])
        for path in ("/login/sso", "/login/sso/callback"):
            assert "many sign-ins are waiting" in server.http.get(path).text


@pytest.mark.exhaustive
def test_a_user_signs_in_with_a_real_browser(team: Team) -> None:
    with real_browser(team.server.address) as page:
        page.goto("/projects")
        page.get_by_role("link", name="Use single sign-on").click()
        page.locator("button[value=ann]").click()

        expect(page).to_have_url("/projects")
        expect(page.get_by_role("button", name="Sign out")).to_contain_text("ann@example.com")
