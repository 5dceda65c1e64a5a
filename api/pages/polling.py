"""Answers polls from a short-lived cache, so that open tabs cost little.

A poll is a request by which the script of an open page fetches that page again, every 2 s. A
principal is a user with their rights. The more CPU time all open pages cost, the longer an answer
is reused.

Invariants: only polls read the cache, and only after authentication; principals never share an
answer; losing it loses nothing; errors are never cached; a slow page delays only its own polls.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import tzinfo

from fastapi import Request
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from api.pages.compression import CompressedContent
from api.pages.rendering import is_poll
from api.pages.time_zone import ZONE
from api.security import auth
from orchestrator.ports import WallClock
from orchestrator.principal import Principal

RENDERED = "KeepStep-Rendered"  # response header: Unix time of the data
# The script polls every 2 s, so a single tab always gets new data.
MIN_AGE_S = 1.9
MAX_AGE_S = 30.0
CPU_SHARE = 0.02  # of one core, for rendering all watched pages
WATCHED_S = 5.0  # a page without a poll for this long is no longer open
MAX_PAGES = 500
PollCacheKey = tuple[Principal, tzinfo, str, bytes]  # who asks, in which time zone, path and query


def max_age_s(costs_s: Iterable[float]) -> float:
    """Return how long to reuse answers, so that rendering uses about ``CPU_SHARE`` of a core.

    ``costs_s``: the CPU time that it takes to render each watched page.
    """
    return min(max(sum(costs_s) / CPU_SHARE, MIN_AGE_S), MAX_AGE_S)


@dataclass
class WatchedPage:
    """The newest answer for one principal and URL. ``cost_s``: the CPU time that it took."""

    content: CompressedContent | None = None
    rendered_at: float = 0.0
    polled_at: float = 0.0
    cost_s: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class PollCache:
    """ASGI middleware that renders a page once for all tabs in which a principal polls it."""

    def __init__(self, app: ASGIApp, clock: WallClock) -> None:
        self._app = app
        self._clock = clock
        self._pages: dict[PollCacheKey, WatchedPage] = {}  # least recently polled first
        self._renders_in_progress = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a poll from the cache, and pass all other requests on."""
        # Cache only pages that need a login.
        if (
            scope.get("method") != "GET"
            or scope["path"] in auth.OPEN_PATHS
            or not auth.PAGES.match(scope["path"])
        ):
            await self._app(scope, receive, send)
            return
        request = Request(scope)
        # A page shows times in the browser's time zone, so ``ZONE`` is part of the key.
        key = (auth.get_principal(scope), ZONE.get(), scope["path"], scope["query_string"])
        if not is_poll(request):
            # The user loads the page. Drop the cached one, or the next poll would show older data.
            self._pages.pop(key, None)
            await self._app(scope, receive, send)
            return
        page = self._watch(key)
        # Only one of several simultaneous polls renders the page. The others wait and reuse it.
        async with page.lock:
            if page.content is None or self._is_stale(page):
                await self._refresh(page, scope, receive, send)
        # Without content, the answer was not a page but, say, an error. ``_refresh`` has sent it.
        if page.content is not None:
            response = page.content.response(request, {RENDERED: str(page.rendered_at)})
            await response(scope, receive, send)

    def _is_stale(self, page: WatchedPage) -> bool:
        age_s = page.polled_at - page.rendered_at
        return age_s > max_age_s(watched.cost_s for watched in self._pages.values())

    def _watch(self, key: PollCacheKey) -> WatchedPage:
        """Return the entry for ``key``, and forget pages that are no longer open."""
        page = self._pages.pop(key, WatchedPage())
        self._pages[key] = page  # it moves to the end, as the most recently polled
        page.polled_at = self._clock.now()
        while True:
            oldest_key = next(iter(self._pages))
            is_closed = self._pages[oldest_key].polled_at < page.polled_at - WATCHED_S
            if not is_closed and len(self._pages) <= MAX_PAGES:
                return page
            del self._pages[oldest_key]

    async def _refresh(self, page: WatchedPage, scope: Scope, receive: Receive, send: Send) -> None:
        """Render the page again, and update the estimate of its CPU cost."""
        began_at = self._clock.now()
        began_cpu_s = time.process_time()
        self._renders_in_progress += 1
        renders_at_start = self._renders_in_progress
        try:
            page.content = await self._render(scope, receive, send)
            # ``process_time`` counts all threads, so it includes other work. Divide it among the
            # pages that render at the same time.
            cost_s = (time.process_time() - began_cpu_s) / max(
                renders_at_start, self._renders_in_progress
            )
            # One measurement may still be far too high. So the estimate grows by half at most, and
            # a page's first estimate is capped at a cost that alone does not slow the polls down.
            max_cost_s = 1.5 * page.cost_s if page.cost_s else MIN_AGE_S * CPU_SHARE
            page.cost_s = min(cost_s, max_cost_s)
            page.rendered_at = began_at
        finally:
            self._renders_in_progress -= 1

    async def _render(self, scope: Scope, receive: Receive, send: Send) -> CompressedContent | None:
        """Return the page.

        Send any other answer, such as an error or a download, straight to the client and return
        None.
        """
        html = bytearray()
        is_page = False

        async def collect(message: Message) -> None:
            nonlocal is_page
            if message["type"] == "http.response.start":
                content_type = Headers(scope=message).get("content-type", "")
                is_page = message["status"] == 200 and content_type.startswith("text/html")
            if is_page:
                html.extend(message.get("body", b""))
            else:
                await send(message)

        await self._app(scope, receive, collect)
        return CompressedContent(bytes(html), "text/html") if is_page else None
