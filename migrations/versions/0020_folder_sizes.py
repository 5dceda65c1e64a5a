"""Add the sizes of the jobs' folders. The server measures those of existing jobs."""

import sqlalchemy as sa
from alembic import op

revision = "0020"
down_revision = "0019"


def upgrade() -> None:
    op.create_table(
        "folder_sizes",
        sa.Column("job_id", sa.Text, nullable=False),
        sa.Column("checkpoint_bytes", sa.BigInteger, nullable=False),
        sa.Column("other_bytes", sa.BigInteger, nullable=False),
        sa.Column("measured_at", sa.Double, nullable=False),
        sa.PrimaryKeyConstraint("job_id", name="pk_folder_sizes"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_folder_sizes_job_id", ondelete="CASCADE"),
    )
