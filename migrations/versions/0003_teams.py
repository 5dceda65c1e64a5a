"""Add users, tokens, projects and the audit log, and what the scheduler keeps with a job."""

import sqlalchemy as sa
from alembic import op

revision = "0003"
down_revision = "0002"

# Table, column and default. Servers of 0.1 do not write them.
COLUMNS = (
    ("jobs", "project", "default"),
    ("jobs", "user", "admin"),
    ("jobs", "turn", "{}"),
    ("periods", "project", "default"),
    ("nodes", "notice", "null"),
)


def _text(name: str) -> sa.Column[str]:
    return sa.Column(name, sa.Text(), nullable=False)


def upgrade() -> None:
    for table, name, default in COLUMNS:
        op.add_column(table, sa.Column(name, sa.Text(), nullable=False, server_default=default))
    op.create_index("ix_jobs_project_state", "jobs", ["project", "state"])
    op.create_table(
        "projects",
        _text("name"),
        _text("quota"),
        sa.Column("limit", sa.BigInteger()),
        sa.Column("weight", sa.Double(), nullable=False),
        _text("paths"),
        sa.Column("unix_user", sa.Text()),
        sa.PrimaryKeyConstraint("name", name="pk_projects"),
    )
    op.create_table(
        "users",
        _text("name"),
        _text("role"),
        _text("projects"),
        sa.Column("created_at", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("name", name="pk_users"),
    )
    op.create_table(
        "tokens",
        _text("id"),
        _text("user"),
        _text("name"),
        _text("sha256"),
        sa.Column("created_at", sa.Double(), nullable=False),
        sa.Column("expires_at", sa.Double(), nullable=False),
        sa.Column("last_used_at", sa.Double()),
        sa.PrimaryKeyConstraint("id", name="pk_tokens"),
        sa.ForeignKeyConstraint(["user"], ["users.name"], name="fk_tokens_user", ondelete="CASCADE"),
        sa.UniqueConstraint("sha256", name="uq_tokens_sha256"),
    )
    op.create_table("owners", _text("item"), _text("owner"), sa.PrimaryKeyConstraint("item", "owner", name="pk_owners"))
    op.create_table(
        "audit",
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), autoincrement=True, nullable=False),
        sa.Column("at", sa.Double(), nullable=False),
        *map(_text, ("user", "action", "target", "project", "reason", "detail", "address", "token")),
        sa.Column("status", sa.BigInteger()),
        sa.PrimaryKeyConstraint("id", name="pk_audit"),
        sqlite_autoincrement=True,
    )
    for column in ("user", "action", "target"):
        op.create_index(f"ix_audit_{column}_id", "audit", [column, "id"])


def downgrade() -> None:
    for table in ("audit", "owners", "tokens", "users", "projects"):
        op.drop_table(table)
    op.drop_index("ix_jobs_project_state", "jobs")
    for table, name, _ in COLUMNS:
        op.drop_column(table, name)
