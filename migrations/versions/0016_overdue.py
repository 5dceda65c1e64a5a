"""Add overdue saving to jobs, episodes to notices, and lower bounds to incidents."""

import sqlalchemy as sa
from alembic import op

revision = "0016"
down_revision = "0015"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("backlog", sa.Text(), nullable=False, server_default="{}"))
    op.add_column("incidents", sa.Column("at_least", sa.Boolean(), nullable=False, server_default=sa.false()))
    op.add_column("notices", sa.Column("episode", sa.Text(), nullable=True))
    op.add_column("deliveries", sa.Column("episode", sa.Text(), nullable=True))


def downgrade() -> None:
    op.drop_column("deliveries", "episode")
    op.drop_column("notices", "episode")
    op.drop_column("incidents", "at_least")
    op.drop_column("jobs", "backlog")
