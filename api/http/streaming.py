"""Streaming responses: logs, histories and downloads.

Clients can always detect an incomplete response. Event streams finish with an ``end`` event;
without one, the client reconnects. Other responses break off.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing
from urllib.parse import quote

from fastapi.responses import StreamingResponse
from starlette.types import Send

from api.http import threads
from orchestrator.errors import Unavailable

_log = logging.getLogger(__name__)

EVENT_STREAM_TYPE = "text/event-stream"
# After this much silence, send a comment so that proxies and clients keep the connection.
ALIVE_S = 15.0
KEEPALIVE_COMMENT = ": waiting\n\n"


class GuardedStreamResponse(StreamingResponse):
    """A response whose source may raise Unavailable or OSError at any time."""

    body_iterator: AsyncGenerator[bytes]

    async def stream_response(self, send: Send) -> None:
        try:
            # Close it at once if the client disconnects; the garbage collector may take minutes.
            async with aclosing(self.body_iterator):
                await super().stream_response(send)
        except (Unavailable, OSError) as error:
            # An event stream can finish normally, because it lacks its `end` event. Any other
            # response stays unfinished, so that the client sees it break off.
            if self.media_type == EVENT_STREAM_TYPE:
                await send({"type": "http.response.body", "body": b"", "more_body": False})
            else:
                _log.warning("a download or log was cut off: %s", error)


def format_sse_event(kind: str, data: object, ident: object = None) -> str:
    """Format a server-sent event, with ``ident`` as its id.

    json.dumps escapes characters that clients may take for line ends, such as U+2028.
    """
    id_line = "" if ident is None else f"id: {ident}\n"
    return f"event: {kind}\n{id_line}data: {json.dumps(data)}\n\n"


def sse_response(source: AsyncGenerator[bytes]) -> GuardedStreamResponse:
    """Return a response of server-sent events."""
    return GuardedStreamResponse(
        source, media_type=EVENT_STREAM_TYPE, headers={"Cache-Control": "no-store"}
    )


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
