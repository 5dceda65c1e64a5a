"""Add the token that created each token and target, as far as the audit log knows it, and the operator who suspended a job."""

import sqlalchemy as sa
from alembic import op

revision = "0009"
down_revision = "0008"

COLUMNS = (("tokens", "created_with"), ("targets", "created_with"), ("jobs", "suspended_by"))
CREATOR = "(SELECT audit.token FROM audit WHERE action = '{action}' AND status = 201 AND {match} ORDER BY audit.id DESC LIMIT 1)"


def upgrade() -> None:
    for table, column in COLUMNS:
        op.add_column(table, sa.Column(column, sa.Text(), nullable=True))
    of_token = CREATOR.format(action="TokenAdd", match="audit.target = tokens.id")
    of_user = CREATOR.format(action="UserAdd", match="audit.target = tokens.\"user\" AND tokens.name = 'first'")
    of_target = CREATOR.format(action="TargetAdd", match="audit.target = targets.name")
    op.execute(f"UPDATE tokens SET created_with = NULLIF(COALESCE({of_token}, {of_user}), '')")
    op.execute(f"UPDATE targets SET created_with = NULLIF({of_target}, '')")


def downgrade() -> None:
    for table, column in COLUMNS:
        op.drop_column(table, column)
