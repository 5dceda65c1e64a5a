"""The page for the morning: what happened across all jobs and nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import Literal

from fastapi import APIRouter, Request, Response

from api.http.pagination import PAGE_SIZE
from api.pages.formats import DAY
from api.pages.rendering import render_page
from api.pages.views import feed
from api.rest.dependencies import CursorParam, InjectedUseCases
from orchestrator.jobs.rules.insights.feed import FeedItem, FeedTopic, rank_overview
from orchestrator.nodes.rules.advice import NodeStatus
from orchestrator.use_cases import UseCases

router = APIRouter()
FeedFilter = Literal["notable", "ends", "failures", "preemptions", "warnings", "nodes", "all"]


@router.get("/feed")
def feed_page(
    request: Request,
    use_cases: InjectedUseCases,
    show: FeedFilter = "notable",
    cursor: CursorParam = None,
) -> Response:
    now = use_cases.clock.now()
    if show == "all":
        topics = None
    elif show == "notable":
        topics = [*FeedTopic]
    else:
        topics = [FeedTopic(show)]
    items, next_cursor = use_cases.queries.feed.page(topics, PAGE_SIZE, cursor)
    # If the default view has several pages, older trouble could hide on a later one. So its first
    # page begins with an overview of the last month's trouble.
    needs_overview = next_cursor is not None and cursor is None and show == "notable"
    overview = _build_overview(use_cases, now - 30 * DAY) if needs_overview else []
    return render_page(
        request,
        "feed.html",
        summary=use_cases.queries.feed.summary(now - DAY),
        rows=[feed.build_feed_row(item, now) for item in items],
        filters=feed.FILTERS,
        show=show,
        cursor=cursor,
        following=next_cursor,
        overview=[feed.build_feed_row(item, now) for item in overview],
    )


def _build_overview(use_cases: UseCases, since: float) -> list[FeedItem]:
    """Return the trouble of jobs and nodes since the Unix time ``since``, ranked for the reader.

    Trouble that is over is marked, and ranks lower. A node's trouble is over if the node is in
    service again.
    """
    advice_by_node = {view.record.name: view.advice for view in use_cases.nodes.stored()}
    in_service = [
        name
        for name, advice in advice_by_node.items()
        if advice.status in (NodeStatus.HEALTHY, NodeStatus.WARNING)
    ]
    items = use_cases.queries.feed.list_trouble(since, in_service) + feed.sum_up_warnings(
        advice_by_node
    )
    # For some reasons, only the job's record and its warnings show whether the trouble is over.
    jobs = use_cases.queries.jobs_by_id(
        {item.job_id for item in items if item.job_id and item.reason in feed.DECIDED_BY_JOB}
    )
    warnings = use_cases.queries.warnings(jobs)

    def mark_if_overcome(item: FeedItem) -> FeedItem:
        job = jobs.get(item.job_id or "")
        if not job:
            return item
        return replace(item, is_over=feed.has_overcome(job, item, warnings[job.id]))

    return rank_overview([mark_if_overcome(item) for item in items])
