"""A stand-in for the metadata services of AWS, Google and Azure."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Metadata(ThreadingHTTPServer):
    """``ends_at``: when the cloud takes the machine away, in Unix seconds."""

    ends_at: float | None = None
    event = "Preempt"  # what it does then, as the cloud calls it
    broken = False
    requests = 0

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"

    def answers(self) -> dict[str, tuple[str, str, str | None]]:
        """Return by request the header that it needs, that header's value, and the body; None: not found."""
        at, events = self.ends_at, [{"EventType": "Preempt", "Resources": ["neighbor"], "NotBefore": formatdate(0, usegmt=True)}]
        events += [{"EventType": "Freeze", "Resources": ["this"], "NotBefore": ""}]
        events += [{"EventType": self.event, "Resources": ["this"], "NotBefore": formatdate(at, usegmt=True)}] if at else []
        action = json.dumps({"action": "terminate", "time": f"{datetime.fromtimestamp(at, UTC):%Y-%m-%dT%H:%M:%SZ}"}) if at else None
        return {
            "PUT /latest/api/token": ("X-aws-ec2-metadata-token-ttl-seconds", "60", "a-token"),
            "GET /latest/meta-data/spot/instance-action": ("X-aws-ec2-metadata-token", "a-token", action),
            "GET /computeMetadata/v1/instance/preempted": (
                "Metadata-Flavor",
                "Google",
                "TRUE" if at and self.event == "Preempt" else "FALSE",
            ),
            "GET /computeMetadata/v1/instance/maintenance-event": ("Metadata-Flavor", "Google", self.event if at else "NONE"),
            "GET /metadata/scheduledevents?api-version=2020-07-01": ("Metadata", "true", json.dumps({"Events": events})),
            "GET /metadata/instance/compute/name?api-version=2021-02-01&format=text": ("Metadata", "true", "this"),
        }


class _Handler(BaseHTTPRequestHandler):
    server: Metadata

    def do_GET(self) -> None:
        self.server.requests += 1
        header, value, body = self.server.answers()[f"{self.command} {self.path}"]
        self.send_response(500 if self.server.broken else 401 if self.headers[header] != value else 404 if body is None else 200)
        self.end_headers()
        self.wfile.write((body or "").encode())

    def do_PUT(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def metadata() -> Iterator[Metadata]:
    with Metadata(("127.0.0.1", 0), _Handler) as service:
        threading.Thread(target=service.serve_forever, args=(0.01,), daemon=True).start()
        yield service
        service.shutdown()
