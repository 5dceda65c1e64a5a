"""Lets a proxy serve KeepStep below a path, such as /train.

The proxy removes that prefix, and names it in X-Forwarded-Prefix. So routes and access rules never
see it. Redirects and cookies get it here, and templates put ``root()`` before each path.

A client that fakes the header changes only its own answer.
"""

from __future__ import annotations

import re
from contextvars import ContextVar

from starlette.datastructures import URL, Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

PATH_PREFIX = ContextVar("path_prefix", default="")  # of the current request
_VALID_PREFIX = re.compile(r"(/[\w~-][\w.~-]*)+", re.ASCII)  # never another host, or ".."


class PathPrefixMiddleware:
    """ASGI middleware that sets ``PATH_PREFIX``, and adds it to redirects and cookies.

    It leaves ASGI's ``root_path`` alone. The router would cut that from the path after the access
    rules have read it, so the prefix /static would open every route.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Headers(raw=scope.get("headers", []))
        claimed = headers.get("x-forwarded-prefix", "").rstrip("/")
        prefix = claimed if _VALID_PREFIX.fullmatch(claimed) else ""
        PATH_PREFIX.set(prefix)

        async def send_with_prefix(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [
                    (name, _add_prefix(prefix.encode(), name, value, message["status"]))
                    for name, value in message["headers"]
                ]
            await send(message)

        await self._app(scope, receive, send_with_prefix if prefix else send)


def _add_prefix(prefix: bytes, header: bytes, value: bytes, status: int) -> bytes:
    if header == b"set-cookie":
        return re.sub(rb"(?i)(; path=)(/(?=;|$))?", rb"\g<1>" + prefix, value)
    if header != b"location":
        return value
    if status == 307:  # the router drops a trailing slash, and answers with a whole URL
        value = str(URL(value.decode()).replace(scheme="", netloc="")).encode()
    return prefix + value if value.startswith(b"/") else value
