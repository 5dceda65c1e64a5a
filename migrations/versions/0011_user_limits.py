"""Add the sizes of the bundles and uploads that each user has sent, and an index for counting a user's jobs."""

import sqlalchemy as sa
from alembic import op

revision = "0011"
down_revision = "0010"


def upgrade() -> None:
    op.create_table(
        "stored_items",
        sa.Column("user", sa.Text(), nullable=False),
        sa.Column("item", sa.Text(), nullable=False),
        sa.Column("bytes", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("user", "item", name="pk_stored_items"),
    )
    op.create_index("ix_jobs_user_state", "jobs", ["user", "state"])


def downgrade() -> None:
    op.drop_index("ix_jobs_user_state", "jobs")
    op.drop_table("stored_items")
