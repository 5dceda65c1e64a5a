"""Add the verification of resumes to incidents, jobs and the ledger."""

import sqlalchemy as sa
from alembic import op

revision = "0015"
down_revision = "0014"


def upgrade() -> None:
    detail = "An earlier release of KeepStep recorded this incident"
    op.add_column("incidents", sa.Column("verification", sa.Text(), nullable=True, server_default="unverified"))
    op.add_column("incidents", sa.Column("verification_detail", sa.Text(), nullable=False, server_default=detail))
    op.add_column("incidents", sa.Column("verification_steps", sa.BigInteger(), nullable=False, server_default=sa.text("0")))
    op.add_column("jobs", sa.Column("paused_attempt", sa.BigInteger(), nullable=True))
    op.add_column("periods", sa.Column("verification", sa.Double(), nullable=False, server_default=sa.text("0")))


def downgrade() -> None:
    op.drop_column("periods", "verification")
    op.drop_column("jobs", "paused_attempt")
    for name in ("verification_steps", "verification_detail", "verification"):
        op.drop_column("incidents", name)
