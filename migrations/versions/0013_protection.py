"""Add a job's level of protection."""

import sqlalchemy as sa
from alembic import op

revision = "0013"
down_revision = "0012"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("protection", sa.Text(), nullable=False, server_default="{}"))


def downgrade() -> None:
    op.drop_column("jobs", "protection")
