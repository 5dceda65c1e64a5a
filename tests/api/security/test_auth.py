"""Every route checks the token before it looks at anything else."""

import json
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPResponse

import httpx
import pytest

from api.security import credentials
from api.security.auth import OPEN_PATHS
from tests.api.conftest import TOKEN, Running

BAD_AUTHORIZATIONS = [
    None, "", "Bearer", "Bearer ", "Bearer wrong", f"Basic {TOKEN}", f"Bearer {TOKEN}x", f"Bearer {TOKEN[:-1]}", f"Bearer {TOKEN.upper()}",
    f"Bearer {TOKEN} {TOKEN}", f"Bearer,{TOKEN}", TOKEN, "Bearer \xe9", f"Bearer {TOKEN}\xe9", f"Bearer \xa0{TOKEN}",
]  # fmt: skip


def _calls(server: Running) -> list[tuple[str, str]]:
    schema = server.http.get("/openapi.json").json()
    calls = [(method.upper(), path) for path, methods in schema["paths"].items() for method in methods]
    assert len(calls) > 15
    filled = [(method, path.replace("{ref}", "x").replace("{sha256}", "0" * 64)) for method, path in calls]
    return [*filled, ("GET", "/nothing"), ("GET", "/docsx"), ("POST", "/api/v1/nothing")]


def _answer_before_the_body(server: Running, method: str, path: str, authorization: str | None) -> HTTPResponse:
    """Return the response to a request that announces a body and never sends it."""
    connection = HTTPConnection(server.address.removeprefix("http://"), timeout=20)
    connection.putrequest(method, path)
    connection.putheader("Content-Length", "1000")
    if authorization is not None:
        connection.putheader("Authorization", authorization.encode("latin-1"))
    connection.endheaders()
    answer = connection.getresponse()
    answer.body = answer.read()  # type: ignore[attr-defined]
    connection.close()
    return answer


@pytest.mark.slow
@pytest.mark.usefixtures("no_refusal_delay")
def test_no_route_answers_without_the_token(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    compared: list[tuple[int, int]] = []
    monkeypatch.setattr(credentials.hmac, "compare_digest", lambda one, other: compared.append((len(one), len(other))) or one == other)
    for method, path in _calls(server):
        if path in OPEN_PATHS:
            continue
        for wrong in BAD_AUTHORIZATIONS:
            answer = _answer_before_the_body(server, method, path, wrong)
            assert answer.status == 401, (method, path, wrong)
            assert answer.headers["WWW-Authenticate"] == "Bearer"
            assert answer.headers["Content-Type"] == "application/problem+json"
            if method != "HEAD":
                problem = json.loads(answer.body)  # type: ignore[attr-defined]
                assert (problem["status"], problem["code"]) == (401, "not_authenticated")
                assert TOKEN not in str(problem)
    assert set(compared) == {(32, 32)}  # the constant-time comparison gets values of equal length


@pytest.mark.slow
def test_token_in_the_address_does_not_count(server: Running) -> None:
    assert httpx.get(f"{server.address}/api/v1/jobs?token={TOKEN}", trust_env=False).status_code == 401


@pytest.mark.slow
def test_a_flood_of_wrong_tokens_delays_only_its_senders_and_fills_no_log(
    trusted_proxy: None, server: Running, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(credentials, "REFUSE_S", 5.0)
    monkeypatch.setattr(credentials, "WINDOW_S", 5.0)

    def guess(number: int) -> int:
        headers = {"Authorization": f"Bearer guess-{number}", "X-Forwarded-For": f"10.0.0.{number % 2}"}
        return client.get(f"{server.address}/api/v1/jobs", headers=headers).status_code

    with httpx.Client(trust_env=False, timeout=60) as client, ThreadPoolExecutor(40) as pool:
        guesses = [pool.submit(guess, number) for number in range(40)]
        while not caplog.records:
            time.sleep(0.01)
        assert server.http.get("/api/v1/jobs").status_code == 200
        assert not any(each.done() for each in guesses)
    assert {each.result() for each in guesses} == {401}
    while len(caplog.records) < 11:
        time.sleep(0.01)
    *first, rest = caplog.messages
    assert Counter(line.partition(":")[0] for line in first) == {f"refused a login from 10.0.0.{number}": 5 for number in range(2)}
    assert rest.endswith(": 30 more within a minute")
    assert "guess" not in caplog.text
