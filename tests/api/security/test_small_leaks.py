"""What receivers, local clients and strangers cannot make the server do or say."""

import httpx
import pytest

from orchestrator.notifications import service
from orchestrator.notifications.rules import Notification
from tests.api.conftest import Running
from tests.api.monitoring import receiving
from tests.api.security.conftest import Team


@pytest.mark.slow
@pytest.mark.parametrize("url", ["http://{}/a", "mmost://{}/token", "ntfy://{}/topic", "rocket://hook/token@{}/#room"])
def test_a_receiver_cannot_redirect_the_server(url: str) -> None:
    with receiving() as receiver:
        receiver.status = 307
        with pytest.raises(service.DeliveryError):
            service.send_message([Notification(1.0, "JobFailed", "it failed")], url.format(f"127.0.0.1:{receiver.server_port}"))
        assert len(receiver.requests) == 1


def test_a_local_client_cannot_choose_its_address(team: Team) -> None:
    team.server.http.post("/api/v1/users", json={"name": "ann", "role": "viewer"}, headers={"X-Forwarded-For": "1.2.3.4"})
    assert team.audit()[-1]["address"] == "127.0.0.1"


@pytest.mark.usefixtures("no_refusal_delay")
def test_a_stranger_does_not_learn_rays_error(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(vars(server.control.services.health), "cluster_problem", lambda: "no answer from 10.1.2.3")
    for headers in ({}, {"Authorization": "Bearer guess"}):
        answer = httpx.get(f"{server.address}/readyz", headers=headers, trust_env=False)
        assert answer.json()["cluster_problem"]
        assert "10.1.2.3" not in answer.text


def test_a_secret_that_cannot_be_masked_gets_a_warning(server: Running) -> None:
    secrets = {"PIN": "12345", "KEY": "123456"}
    expected = ["secrets: logs and messages can show PIN, because masking needs 6 bytes; use longer values"]
    assert [warning["message"] for warning in server.submit(secrets=secrets)["warnings"]] == expected
    assert server.http.post("/api/v1/jobs/plan", json=server.spec(secrets=secrets)).json()["warnings"] == expected
