"""Middleware for the headers that browsers and proxies need.

``SecurityHeaders`` limits what browsers do with our responses. That includes the REST API, because
a browser with a session can open a log there.

``PathPrefixMiddleware`` lets a proxy serve KeepStep below a path, such as /train. The proxy removes
that prefix, and names it in X-Forwarded-Prefix. So routes and access rules never see it. Redirects
and cookies get it here, and templates put ``root()`` before each path. A client that fakes the
header changes only its own answer.
"""

import re
from contextvars import ContextVar

from starlette.datastructures import URL, Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

# Plotly adds its rules to an empty <style>, and draws heat maps as data: images.
EMPTY = "'sha256-47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU='"
HEADERS = {
    "Content-Security-Policy": (
        f"default-src 'none'; style-src 'self' {EMPTY}; script-src 'self'; connect-src 'self'; "
        "img-src 'self' data:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",  # a log is never a page or a script
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",  # with no-referrer, forms would hide their Origin from us too
    "Cache-Control": "no-store",
}
_ENCODED = [(name.lower().encode(), value.encode()) for name, value in HEADERS.items()]


class SecurityHeaders:
    """ASGI middleware that adds each of HEADERS unless the response sets it."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                present = dict(message["headers"])
                missing = [(name, value) for name, value in _ENCODED if name not in present]
                message["headers"] = [*message["headers"], *missing]
            await send(message)

        await self._app(scope, receive, with_headers)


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
