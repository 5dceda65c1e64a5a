"""The page for the morning: what happened across all jobs and nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import Literal

from fastapi import APIRouter, Request, Response

from api.pages.formats import DAY
from api.pages.rendering import page
from api.pages.views import feed
from api.server import threads
from api.server.context import Cursor, ServerContext
from orchestrator.core.feed import FeedItem, Topic, rank_overview
from orchestrator.core.job_warnings import CURED_BY, is_cured
from orchestrator.core.nodes.advice import NodeStatus
from orchestrator.use_cases import UseCases

router = APIRouter(route_class=threads.Route)
Show = Literal["notable", "ends", "failures", "preemptions", "warnings", "nodes", "all"]


@router.get("/feed")
def feed_page(request: Request, here: ServerContext, show: Show = "notable", cursor: Cursor = None) -> Response:
    now, topics = here.clock.now(), None if show == "all" else [*Topic] if show == "notable" else [Topic(show)]
    items, following = here.queries.feed.page(topics, threads.PAGE, cursor)
    is_buried = following is not None and cursor is None and show == "notable"
    overview = _build_overview(here, now - 30 * DAY) if is_buried else []
    return page(
        request, "feed.html", summary=here.queries.feed.summary(now - DAY), rows=[feed.row(item, now) for item in items],
        filters=feed.FILTERS, show=show, cursor=cursor, following=following, overview=[feed.row(item, now) for item in overview],
    )  # fmt: skip


def _build_overview(here: UseCases, since: float) -> list[FeedItem]:
    healthy = [view.record.name for view in here.nodes.stored() if view.advice.status is NodeStatus.HEALTHY]
    return rank_overview([_mark_cured(here, item) for item in here.queries.feed.list_trouble(since, healthy)])


def _mark_cured(here: UseCases, item: FeedItem) -> FeedItem:
    job = here.queries.job(item.job_id) if item.job_id and item.reason in CURED_BY else None
    if job is None:
        return item
    return replace(item, is_over=is_cured(item.reason, job, here.queries.warnings([job.id])[job.id]))
