"""Add the uid of each project."""

import sqlalchemy as sa
from alembic import op

revision = "0008"
down_revision = "0007"


def upgrade() -> None:
    op.add_column("projects", sa.Column("uid", sa.BigInteger()))


def downgrade() -> None:
    op.drop_column("projects", "uid")
