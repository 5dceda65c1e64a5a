"""Add the targets of notices, the notices that wait for each, and a job's current pause."""

import sqlalchemy as sa
from alembic import op

revision = "0004"
down_revision = "0003"


def _text(name: str) -> sa.Column[str]:
    return sa.Column(name, sa.Text(), nullable=False)


def upgrade() -> None:
    op.add_column("jobs", sa.Column("pause", sa.Text(), nullable=False, server_default="{}"))
    op.add_column("notices", sa.Column("project", sa.Text()))
    op.add_column("notices", sa.Column("affected", sa.Text(), nullable=False, server_default="[]"))
    op.create_table(
        "targets",
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), autoincrement=True, nullable=False),
        *map(_text, ("name", "project", "events", "service")),
        sa.Column("sealed", sa.Text()),
        sa.Column("created_at", sa.Double(), nullable=False),
        _text("health"),
        sa.PrimaryKeyConstraint("id", name="pk_targets"),
        sa.UniqueConstraint("name", name="uq_targets_name"),
        sqlite_autoincrement=True,
    )
    op.create_table(
        "deliveries",
        sa.Column("target_id", sa.BigInteger(), nullable=False),
        sa.Column("id", sa.BigInteger(), nullable=False),
        sa.Column("at", sa.Double(), nullable=False),
        *map(_text, ("event", "text")),
        *(sa.Column(name, sa.Text()) for name in ("node", "job_id", "project")),
        sa.PrimaryKeyConstraint("target_id", "id", name="pk_deliveries"),
        sa.ForeignKeyConstraint(["target_id"], ["targets.id"], name="fk_deliveries_target_id", ondelete="CASCADE"),
    )


def downgrade() -> None:
    op.drop_table("deliveries")
    op.drop_table("targets")
    for table, name in (("notices", "affected"), ("notices", "project"), ("jobs", "pause")):
        op.drop_column(table, name)
