"""Add sweeps and studies, chains, and cost limits."""

import sqlalchemy as sa
from alembic import op

revision = "0005"
down_revision = "0004"

# Table, column and default. Servers of 0.1 do not write them.
COLUMNS = (
    ("jobs", "kind", "job"),
    ("jobs", "member_of", ""),
    ("jobs", "set_state", "null"),
    ("jobs", "chain", "{}"),
    ("jobs", "cost_limit", "null"),
    ("periods", "member_of", ""),
    ("projects", "cost_limit", "null"),
)
INDEXES = (
    ("jobs", ("kind", "state")),
    ("jobs", ("member_of", "state", "created_at", "id", "name")),
    ("jobs", ("member_of", "ended_at", "id")),
    ("jobs", ("member_of", "created_at", "id")),
    ("periods", ("member_of",)),
)


def upgrade() -> None:
    for table, name, default in COLUMNS:
        op.add_column(table, sa.Column(name, sa.Text(), nullable=False, server_default=default))
    op.add_column("jobs", sa.Column("stop_at", sa.BigInteger()))
    op.create_table(
        "members",
        sa.Column("set_id", sa.Text(), nullable=False),
        sa.Column("number", sa.BigInteger(), autoincrement=False, nullable=False),
        *(sa.Column(name, sa.Text(), nullable=False) for name in ("name", "job_id", "status")),
        sa.Column("rung", sa.BigInteger(), nullable=False),
        sa.Column("step", sa.BigInteger()),
        sa.Column("score", sa.Double()),
        sa.Column("run_s", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("set_id", "number", name="pk_members"),
        sa.ForeignKeyConstraint(["set_id"], ["jobs.id"], name="fk_members_set_id", ondelete="CASCADE"),
    )
    op.create_table(
        "reports",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("report", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("job_id", name="pk_reports"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_reports_job_id", ondelete="CASCADE"),
    )
    for table, columns in (*INDEXES, ("members", ("set_id", "status", "number")), ("members", ("job_id",))):
        op.create_index("_".join(("ix", table, *columns)), table, list(columns))


def downgrade() -> None:
    for table in ("reports", "members"):
        op.drop_table(table)
    for table, columns in INDEXES:
        op.drop_index("_".join(("ix", table, *columns)), table)
    for table, name, _ in (*COLUMNS, ("jobs", "stop_at", None)):
        op.drop_column(table, name)
