"""The nginx configuration of the documentation in front of a server, with nothing changed but ports and files."""

import re
import ssl
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from api.security.single_sign_on import OidcProvider
from keepstep.client import Client
from orchestrator.nodes.rules.plan import NodePlanInput, plan_nodes
from orchestrator.settings import load_server_settings
from tests.api.conftest import TOKEN, NoCluster, Running, serving
from tests.api.identity_provider import identity_provider
from tests.api.pages.histories import store_trained_job
from tests.orchestrator import make
from tests.proxy import PATH, needs_nginx, nginx

pytestmark = [pytest.mark.slow, needs_nginx]


@pytest.fixture
def proxy(server: Running) -> Iterator[str]:
    with nginx(server.state_dir, server.port) as address:
        yield address


@pytest.fixture
def proxy_with_path(server: Running) -> Iterator[str]:
    with nginx(server.state_dir, server.port, PATH) as address:
        yield address


@pytest.fixture
def visitor(proxy_with_path: str) -> Iterator[httpx.Client]:
    """Has signed in with a link, and follows redirects."""
    with httpx.Client(base_url=proxy_with_path, follow_redirects=True, verify=False, trust_env=False) as client:
        client.get(Client(proxy_with_path, TOKEN).login_link()).raise_for_status()
        yield client


def test_the_proxy_passes_large_bodies_live_logs_and_the_clients_address(
    trusted_proxy: None, server: Running, proxy: str, caplog: pytest.LogCaptureFixture
) -> None:
    context = ssl.create_default_context()
    client = Client(proxy, TOKEN)
    job = client.submit(server.spec(command=["true", "x" * 100_000]))["id"]
    folder = Path(server.control.services.layout.jobs) / job / "logs" / "a1" / "g0"
    folder.mkdir(parents=True)
    log = folder / "rank-0.log"
    log.write_text("first\n")
    events = (event for event in client.follow_logs(job) if event.kind == "log")
    assert next(events).data["text"] == "first\n"
    log.open("a").write("second\n")
    assert next(events).data["text"] == "second\n"  # while the stream goes on
    client.close()
    with httpx.Client(base_url=proxy, transport=httpx.HTTPTransport(verify=context, local_address="127.0.0.3")) as other:
        large = other.put(f"/api/v1/bundles/{'0' * 64}", content=bytes(5_000_000), headers={"Authorization": f"Bearer {TOKEN}"})
        assert large.json()["code"] == "bad_bundle"
        assert other.get("/api/v1/jobs", headers={"Authorization": "Bearer wrong", "X-Forwarded-For": "1.2.3.4"}).status_code == 401
    assert "from 127.0.0.3" in caplog.text


def test_every_link_keeps_the_proxys_path_prefix(server: Running, visitor: httpx.Client) -> None:
    store_trained_job(server, 1, 2)
    server.control.store.nodes.save(plan_nodes(NodePlanInput({}, [make.node("a", gpus=2)]), make.NOW), None)
    found, waiting = set(), [f"{PATH}/"]
    while waiting:
        page = visitor.get(visitor.base_url.join(waiting.pop()))
        links = re.findall(r'(?:href|action|src|data-source)="(/[^"?#]*)', page.text)
        assert [link for link in links if not link.startswith(f"{PATH}/")] == [], page.url
        waiting += {link for link in links if "/api/" not in link} - found
        found.update(links)
    assert {f"{PATH}/audit/export", f"{PATH}/nodes/a/drain"} <= found


@pytest.mark.parametrize(("asked", "shown"), [("/", "/jobs"), ("/nodes/", "/nodes"), ("/login?next=/usage", "/usage")])
def test_redirects_stay_below_the_path(visitor: httpx.Client, asked: str, shown: str) -> None:
    assert visitor.get(asked).raise_for_status().url.path == PATH + shown


def test_the_session_cookie_goes_only_to_the_path(visitor: httpx.Client) -> None:
    assert [cookie.path for cookie in visitor.cookies.jar] == [PATH]


def test_single_sign_on_works_below_a_path_prefix(tmp_path: Path, upgraded: Path) -> None:
    with identity_provider() as issuer:
        provider = OidcProvider(load_server_settings(tmp_path, oidc_issuer=issuer, oidc_client_id="keepstep", oidc_client_secret="secret"))
        with serving(tmp_path, upgraded, NoCluster(), provider) as server, nginx(server.state_dir, server.port, PATH) as address:
            server.http.post("/api/v1/users", json={"name": "ann@example.com", "role": "viewer"}).raise_for_status()
            with httpx.Client(follow_redirects=True, verify=False, trust_env=False) as client:
                at_provider = client.get(f"{address}/login/sso?next=/projects").url
                assert client.post(at_provider, data={"sub": "ann"}).raise_for_status().url == f"{address}/projects"


@pytest.mark.parametrize("prefix", ["//evil.example", "/\\evil.example", "/..", "https://evil.example", '/"><img>'])
def test_a_forged_prefix_leads_nowhere_else(server: Running, prefix: str) -> None:
    assert server.http.get("/", headers={"X-Forwarded-Prefix": prefix}).headers["location"] == "/jobs"


def test_a_forged_prefix_opens_no_route(server: Running) -> None:
    answer = httpx.get(f"{server.address}/static/api/v1/jobs", headers={"X-Forwarded-Prefix": "/static"}, trust_env=False, verify=False)
    assert answer.status_code == 404
