"""Adapt the data of release 0.3 to what release 0.4 removes."""

import json
from typing import Any

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"

JOBS = sa.table("jobs", sa.column("id"), sa.column("spec"))
# Each is (section, field).
REMOVED_FIELDS: list[tuple[str, str]] = []


def upgrade() -> None:
    _migrate_specs()


def _migrate_specs() -> None:
    connection = op.get_bind()
    for job_id in connection.scalars(sa.select(JOBS.c.id)).all():
        spec = json.loads(connection.scalar(sa.select(JOBS.c.spec).filter_by(id=job_id)))
        _migrate_spec(spec)
        connection.execute(sa.update(JOBS).filter_by(id=job_id).values(spec=json.dumps(spec)))


def _migrate_spec(spec: dict[str, Any]) -> None:
    # Older jobs lack the sections and fields that came later.
    for section, field in REMOVED_FIELDS:
        spec.get(section, {}).pop(field, None)
