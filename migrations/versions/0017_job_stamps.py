"""Let the database stamp each job that has not ended, whenever its row or one of its attempts changes."""

import sqlalchemy as sa
from alembic import op

revision = "0017"
down_revision = "0016"

FINAL = "('SUCCEEDED', 'FAILED', 'CANCELLED')"
RANDOM = {"sqlite": "random()", "postgresql": "CAST(random() * 2 ^ 52 AS bigint)"}
STAMP_JOB = """
    INSERT INTO job_stamps SELECT NEW.id, {random} WHERE NEW.state NOT IN {final} ON CONFLICT (job_id) DO UPDATE SET stamp = excluded.stamp;
    DELETE FROM job_stamps WHERE NEW.state IN {final} AND job_id = NEW.id;
"""
TRIGGERS = {
    ("jobs", "insert"): STAMP_JOB,
    ("jobs", "update"): STAMP_JOB,
    ("jobs", "delete"): "DELETE FROM job_stamps WHERE job_id = OLD.id;",  # SQLite's own shell ignores foreign keys
    ("attempts", "insert"): "UPDATE job_stamps SET stamp = {random} WHERE job_id = NEW.job_id;",
    ("attempts", "update"): "UPDATE job_stamps SET stamp = {random} WHERE job_id IN (OLD.job_id, NEW.job_id);",
    ("attempts", "delete"): "UPDATE job_stamps SET stamp = {random} WHERE job_id = OLD.job_id;",
}


def upgrade() -> None:
    dialect = op.get_bind().dialect.name
    op.create_table(
        "job_stamps",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("stamp", sa.BigInteger(), nullable=False),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_job_stamps_job_id", ondelete="CASCADE"),
        sa.PrimaryKeyConstraint("job_id", name="pk_job_stamps"),
    )
    for (table, verb), template in TRIGGERS.items():
        name = f"stamp_{table}_{verb}"
        body = template.format(random=RANDOM[dialect], final=FINAL)
        trigger = f"CREATE TRIGGER {name} AFTER {verb} ON {table} FOR EACH ROW"
        if dialect == "sqlite":
            op.execute(f"{trigger} BEGIN {body} END")
        else:
            function = f"FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT"
            op.execute(f"CREATE OR REPLACE {function} AS $$ BEGIN {body} RETURN NULL; END $$")
            op.execute(f"{trigger} EXECUTE FUNCTION {name}()")
    op.execute(f"INSERT INTO job_stamps SELECT id, {RANDOM[dialect]} FROM jobs WHERE state NOT IN {FINAL}")


def downgrade() -> None:
    for table, verb in TRIGGERS:
        name = f"stamp_{table}_{verb}"
        op.execute(f"DROP TRIGGER {name}" if op.get_bind().dialect.name == "sqlite" else f"DROP FUNCTION {name} CASCADE")
    op.drop_table("job_stamps")
