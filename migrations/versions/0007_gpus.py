"""Add the GPU use of nodes and jobs over time, and the fields of a job's spec that the server chose."""

import sqlalchemy as sa
from alembic import op

revision = "0007"
down_revision = "0006"

OWNERS = {"node_gpu_samples": "nodes.name", "job_gpu_samples": "jobs.id"}


def upgrade() -> None:
    op.add_column("jobs", sa.Column("chosen", sa.Text(), nullable=False, server_default="[]"))
    for table, owner in OWNERS.items():
        op.create_table(
            table,
            sa.Column("owner", sa.Text(), nullable=False),
            sa.Column("slot", sa.BigInteger(), autoincrement=False, nullable=False),
            sa.Column("sample", sa.Text(), nullable=False),
            sa.ForeignKeyConstraint(["owner"], [owner], name=f"fk_{table}_owner", ondelete="CASCADE"),
            sa.PrimaryKeyConstraint("owner", "slot", name=f"pk_{table}"),
        )


def downgrade() -> None:
    for table in OWNERS:
        op.drop_table(table)
    op.drop_column("jobs", "chosen")
