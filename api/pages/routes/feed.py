"""The page for the morning: what happened across all jobs and nodes."""

from __future__ import annotations

from typing import Literal

from fastapi import APIRouter, Request, Response

from api.pages.formats import DAY
from api.pages.rendering import page
from api.pages.views import feed
from api.server import threads
from api.server.context import Cursor, ServerContext
from orchestrator.core.feed import Topic

router = APIRouter(route_class=threads.Route)
Show = Literal["notable", "ends", "failures", "preemptions", "warnings", "nodes", "all"]


@router.get("/feed")
def feed_page(request: Request, here: ServerContext, show: Show = "notable", cursor: Cursor = None) -> Response:
    now, topics = here.clock.now(), None if show == "all" else [*Topic] if show == "notable" else [Topic(show)]
    items, following = here.queries.feed.page(topics, threads.PAGE, cursor)
    is_buried = following is not None and cursor is None and show == "notable"
    overview = here.queries.feed.overview(now - 30 * DAY) if is_buried else []
    return page(
        request, "feed.html", summary=here.queries.feed.summary(now - DAY), rows=[feed.row(item, now) for item in items],
        filters=feed.FILTERS, show=show, cursor=cursor, following=following, overview=[feed.row(item, now) for item in overview],
    )  # fmt: skip
