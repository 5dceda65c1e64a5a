"""Add the cluster's GPU seconds by hour, and the indexes of the feed."""

import sqlalchemy as sa
from alembic import op

revision = "0006"
down_revision = "0005"

INDEXES = {"ix_events_member_of_at": ["member_of", "at"], "ix_events_member_of_reason_at": ["member_of", "reason", "at"]}


def upgrade() -> None:
    op.create_table(
        "capacity",
        sa.Column("start", sa.Double(), nullable=False),
        sa.Column("labels", sa.Text(), nullable=False),
        *(sa.Column(name, sa.Double(), nullable=False) for name in ("day", "gpus", "idle", "cordoned", "watched")),
        sa.PrimaryKeyConstraint("start", "labels", name="pk_capacity"),
    )
    op.add_column("events", sa.Column("member_of", sa.Text(), nullable=False, server_default=""))
    for name, columns in INDEXES.items():
        op.create_index(name, "events", columns)


def downgrade() -> None:
    for name in INDEXES:
        op.drop_index(name, "events")
    op.drop_column("events", "member_of")
    op.drop_table("capacity")
