"""Add the table of references. The server fills it for existing jobs, because that needs their storage."""

import sqlalchemy as sa
from alembic import op

revision = "0010"
down_revision = "0009"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("references_recorded", sa.Boolean(), nullable=False, server_default=sa.false()))
    op.create_index("ix_jobs_references_recorded", "jobs", ["references_recorded"])
    op.create_table(
        "data_references",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("kind", sa.Text(), nullable=False),
        sa.Column("source", sa.Text(), nullable=False),
        sa.Column("checkpoint", sa.Text(), nullable=False),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_data_references_job_id", ondelete="CASCADE"),
        sa.PrimaryKeyConstraint("job_id", "kind", "source", "checkpoint", name="pk_data_references"),
    )
    op.create_index("ix_data_references_source", "data_references", ["source"])
    op.create_table("deleted_uploads", sa.Column("id", sa.Text(), nullable=False), sa.PrimaryKeyConstraint("id", name="pk_deleted_uploads"))


def downgrade() -> None:
    op.drop_table("deleted_uploads")
    op.drop_table("data_references")
    op.drop_index("ix_jobs_references_recorded", "jobs")
    op.drop_column("jobs", "references_recorded")
