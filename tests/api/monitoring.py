"""Scrapes the server's metrics and receives its webhooks."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.api.conftest import Running


def scrape(server: Running) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    answer = server.http.get("/metrics")
    assert answer.status_code == 200, answer.text
    assert answer.headers["Content-Type"].startswith("text/plain")
    families = text_string_to_metric_families(answer.text)
    return {(sample.name, tuple(sorted(sample.labels.items()))): sample.value for family in families for sample in family.samples}


class Receiver(HTTPServer):
    """``requests``: the body and the headers of each."""

    status = 200
    requests: list[tuple[bytes, dict[str, str]]]

    @property
    def received(self) -> list[dict[str, Any]]:
        return [json.loads(body) for body, _ in self.requests]


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.server.requests.append((self.rfile.read(int(self.headers["Content-Length"])), dict(self.headers)))
        self.send_response_only(self.server.status)
        self.send_header("Location", "/elsewhere")  # for a status that redirects
        self.end_headers()


@contextmanager
def receiving() -> Iterator[Receiver]:
    with Receiver(("127.0.0.1", 0), Handler) as receiver:
        receiver.requests = []
        threading.Thread(target=receiver.serve_forever, args=(0.02,), daemon=True).start()
        yield receiver
        receiver.shutdown()


@pytest.fixture(scope="module")
def receiver() -> Iterator[Receiver]:
    with receiving() as receiver:
        yield receiver
