"""Keep the values in the ``env`` of stored jobs as they were meant: ``$NAME`` now expands, and ``$$`` is a dollar sign."""

import json

import sqlalchemy as sa
from alembic import op

revision = "0014"
down_revision = "0013"

JOBS = sa.table("jobs", sa.column("id", sa.Text()), sa.column("spec", sa.Text()))


def upgrade() -> None:
    _replace_in_env("$", "$$")


def downgrade() -> None:
    _replace_in_env("$$", "$")


def _replace_in_env(old: str, new: str) -> None:
    connection = op.get_bind()
    for job_id in connection.scalars(sa.select(JOBS.c.id).where(JOBS.c.spec.contains(old))).all():
        spec = json.loads(connection.scalars(sa.select(JOBS.c.spec).where(JOBS.c.id == job_id)).one())
        study = spec.get("study") or {}
        for job in (spec, *study.get("others", ())):
            job["env"] = {name: value.replace(old, new) for name, value in job.get("env", {}).items()}
        connection.execute(sa.update(JOBS).where(JOBS.c.id == job_id).values(spec=json.dumps(spec, separators=(",", ":"))))
