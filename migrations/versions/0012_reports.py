"""Add who wrote a job's message, and what the server needs to validate the reports of an attempt."""

import sqlalchemy as sa
from alembic import op

revision = "0012"
down_revision = "0011"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("message_source", sa.Text(), nullable=False, server_default="control"))
    op.add_column("attempts", sa.Column("intake", sa.Text(), nullable=False, server_default="{}"))


def downgrade() -> None:
    op.drop_column("attempts", "intake")
    op.drop_column("jobs", "message_source")
