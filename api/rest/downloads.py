"""Responses that a client saves as a file."""

from __future__ import annotations

import re
from collections.abc import Generator
from urllib.parse import quote

from api.http import threads
from api.http.streaming import GuardedStreamResponse

BINARY = "application/octet-stream"
TAR = "application/x-tar"


def download_response(
    name: str, size: int, chunks: Generator[bytes], media_type: str
) -> GuardedStreamResponse:
    """Return a download of ``size`` bytes. Threads read the ``chunks``."""
    # Browsers read the exact name. curl reads only the one in plain ASCII (RFC 6266).
    plain = re.sub(r"[^\w .,=+@()-]", "_", name, flags=re.ASCII)
    disposition = f"attachment; filename=\"{plain}\"; filename*=UTF-8''{quote(name, safe='')}"
    headers = {"Content-Length": str(size), "Content-Disposition": disposition}
    return GuardedStreamResponse(threads.DOWNLOADS.iterate(chunks), 200, headers, media_type)
