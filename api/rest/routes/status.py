"""The cluster at a glance."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Query

from api.rest.dependencies import InjectedUseCases
from api.rest.serializers.fields import copy_fields
from keepstep import schemas
from orchestrator.status.rules.report import StatusItem

status_router = APIRouter(tags=["status"])
HoursParam = Annotated[
    float, Query(gt=0, le=2160, description="How far to look back, above 0 and up to 2160 hours.")
]


@status_router.get("/status", summary="See whether you must act")
def get_status(use_cases: InjectedUseCases, hours: HoursParam = 24) -> schemas.Status:
    """What needs a person, what KeepStep has handled, and who holds the GPUs."""
    status = use_cases.status.read(hours)
    return copy_fields(
        schemas.Status,
        status,
        needs_action=[_serialize_item(item) for item in status.needs_action],
        handled=[_serialize_item(item) for item in status.handled],
        jobs={state.value: count for state, count in status.jobs.items()},
        holders=[copy_fields(schemas.GpuHolder, holder) for holder in status.holders],
    )


def _serialize_item(item: StatusItem) -> schemas.StatusItem:
    return copy_fields(schemas.StatusItem, item, nodes=[*item.nodes], job_ids=[*item.job_ids])
