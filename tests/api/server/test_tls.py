"""The server speaks TLS with the configured certificate."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
import trustme
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from api.server.serve import _reserve_port, _tls_options
from keepstep.client.transport import build_ssl_context
from orchestrator.settings import load_server_settings
from tests.api.conftest import serving_at


async def echo(scope: Scope, receive: Receive, send: Send) -> None:
    body = await Request(scope, receive).body()
    await Response(body, headers={"scheme": scope["scheme"]})(scope, receive, send)


@pytest.fixture
def client(tmp_path: Path) -> Iterator[httpx.Client]:
    """A client of a server that runs ``echo`` over TLS."""
    certificate, key = tmp_path / "server.pem", tmp_path / "server.key"
    issued = trustme.CA().issue_cert("localhost")
    issued.cert_chain_pems[0].write_to_path(certificate)
    issued.private_key_pem.write_to_path(key)
    settings = load_server_settings(tmp_path, port=0, tls_certificate=certificate, tls_key=key)
    with _reserve_port(settings) as listener, serving_at(listener, echo, lifespan="off", **_tls_options(settings)):
        address = f"https://127.0.0.1:{listener.getsockname()[1]}"
        with httpx.Client(base_url=address, verify=build_ssl_context(address, str(certificate)), trust_env=False, timeout=60) as made:
            yield made


def test_large_bodies_pass_in_both_directions(client: httpx.Client) -> None:
    body = bytes(range(256)) * 20_000
    for _ in range(2):
        answer = client.post("/", content=body)
        assert (answer.headers["scheme"], answer.content == body) == ("https", True)
