"""A real S3 server on this machine."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import parse_qs

import httpx
import pytest

server = pytest.importorskip("moto.server", reason="needs moto[server]")


@pytest.fixture
def s3_url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with _serve_bucket(monkeypatch):
        yield "s3://bucket/jobs/job-x"


@pytest.fixture
def s3_prefix(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A prefix with the usual policy of a shared bucket: a team may use and list only the keys below it."""
    with _serve_bucket(monkeypatch) as running:
        serve = running._server.app

        def enforce_policy(request: dict[str, Any], respond: Any) -> Any:
            query = parse_qs(request["QUERY_STRING"], keep_blank_values=True)
            is_below = request["PATH_INFO"].startswith("/bucket/team/") or query.get("prefix", [""])[0].startswith("team/")
            if is_below or "delete" in query:  # S3 checks the keys of a bulk deletion one by one
                return serve(request, respond)
            respond("403 Forbidden", [("Content-Type", "application/xml")])
            return [b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"]

        running._server.app = enforce_policy
        yield "s3://bucket/team"


@contextmanager
def _serve_bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    import s3fs  # first, or fsspec keeps the address of this server for all later tests

    running = server.ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    running.start()
    host, port = running.get_host_and_port()
    for name, value in {
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": f"http://{host}:{port}",
        "FSSPEC_S3_ENDPOINT_URL": f"http://{host}:{port}",
    }.items():
        monkeypatch.setenv(name, value)
    httpx.post(f"http://{host}:{port}/moto-api/reset", trust_env=False, timeout=60).raise_for_status()  # buckets outlive a server
    s3fs.S3FileSystem.clear_instance_cache()
    s3fs.S3FileSystem(endpoint_url=f"http://{host}:{port}").mkdir("bucket")
    yield running
    s3fs.S3FileSystem.clear_instance_cache()
    running.stop()
