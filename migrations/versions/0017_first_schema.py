"""Create the schema of release 0.3. The revision is the one that its databases have."""

import sqlalchemy as sa
from alembic import op

revision = "0017"
down_revision = None

ROW_ID = sa.BigInteger().with_variant(sa.Integer(), "sqlite")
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
    _create_tables()
    _create_triggers()
    op.execute("INSERT INTO leases (name, fence, beats) VALUES ('reconciler', 0, 0)")


def _create_tables() -> None:
    op.create_table(
        "audit",
        sa.Column("id", ROW_ID, nullable=False),
        sa.Column("at", sa.Double(), nullable=False),
        sa.Column("user", sa.Text(), nullable=False),
        sa.Column("action", sa.Text(), nullable=False),
        sa.Column("target", sa.Text(), nullable=False),
        sa.Column("project", sa.Text(), nullable=False),
        sa.Column("reason", sa.Text(), nullable=False),
        sa.Column("detail", sa.Text(), nullable=False),
        sa.Column("address", sa.Text(), nullable=False),
        sa.Column("token", sa.Text(), nullable=False),
        sa.Column("status", sa.BigInteger()),
        sa.PrimaryKeyConstraint("id", name="pk_audit"),
        sa.Index("ix_audit_action_id", "action", "id"),
        sa.Index("ix_audit_target_id", "target", "id"),
        sa.Index("ix_audit_user_id", "user", "id"),
        sqlite_autoincrement=True,
    )
    op.create_table(
        "capacity",
        sa.Column("start", sa.Double(), nullable=False),
        sa.Column("labels", sa.Text(), nullable=False),
        sa.Column("day", sa.Double(), nullable=False),
        sa.Column("gpus", sa.Double(), nullable=False),
        sa.Column("idle", sa.Double(), nullable=False),
        sa.Column("cordoned", sa.Double(), nullable=False),
        sa.Column("watched", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("start", "labels", name="pk_capacity"),
    )
    op.create_table(
        "deleted_uploads",
        sa.Column("id", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("id", name="pk_deleted_uploads"),
    )
    op.create_table(
        "jobs",
        sa.Column("id", sa.Text(), nullable=False),
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("spec", sa.Text(), nullable=False),
        sa.Column("state", sa.Text(), nullable=False),
        sa.Column("reason", sa.Text(), nullable=False),
        sa.Column("message", sa.Text(), nullable=False),
        sa.Column("created_at", sa.Double(), nullable=False),
        sa.Column("version", sa.BigInteger(), nullable=False),
        sa.Column("desired", sa.Text(), nullable=False),
        sa.Column("grace_s", sa.Double()),
        sa.Column("forced", sa.Boolean(), nullable=False),
        sa.Column("attempt", sa.BigInteger(), nullable=False),
        sa.Column("generation", sa.BigInteger(), nullable=False),
        sa.Column("step", sa.BigInteger()),
        sa.Column("best_step", sa.BigInteger()),
        sa.Column("checkpoint_step", sa.BigInteger()),
        sa.Column("metrics", sa.Text(), nullable=False),
        sa.Column("failures", sa.Text(), nullable=False),
        sa.Column("restarts", sa.BigInteger(), nullable=False),
        sa.Column("stalled", sa.BigInteger(), nullable=False),
        sa.Column("open_incidents", sa.Text(), nullable=False),
        sa.Column("unreachable_since", sa.Double()),
        sa.Column("started_at", sa.Double()),
        sa.Column("ended_at", sa.Double()),
        sa.Column("look_again_at", sa.Double()),
        sa.Column("saving", sa.Text(), nullable=False),
        sa.Column("pace", sa.Text(), nullable=False),
        sa.Column("estimated_start_at", sa.Double()),
        sa.Column("suspended_at", sa.Double()),
        sa.Column("suspended_s", sa.Double(), nullable=False),
        sa.Column("resumed_at", sa.Double()),
        sa.Column("parent", sa.Text()),
        sa.Column("origin", sa.Text(), nullable=False),
        sa.Column("deleting_at", sa.Double()),
        sa.Column("longest_pause", sa.Double(), nullable=False),
        sa.Column("waits", sa.Text(), nullable=False),
        sa.Column("project", sa.Text(), nullable=False, server_default="default"),
        sa.Column("user", sa.Text(), nullable=False, server_default="admin"),
        sa.Column("turn", sa.Text(), nullable=False, server_default="{}"),
        sa.Column("pause", sa.Text(), nullable=False, server_default="{}"),
        sa.Column("kind", sa.Text(), nullable=False, server_default="job"),
        sa.Column("member_of", sa.Text(), nullable=False, server_default=""),
        sa.Column("set_state", sa.Text(), nullable=False, server_default="null"),
        sa.Column("chain", sa.Text(), nullable=False, server_default="{}"),
        sa.Column("cost_limit", sa.Text(), nullable=False, server_default="null"),
        sa.Column("stop_at", sa.BigInteger()),
        sa.Column("chosen", sa.Text(), nullable=False, server_default="[]"),
        sa.Column("suspended_by", sa.Text()),
        sa.Column("references_recorded", sa.Boolean(), nullable=False, server_default=sa.false()),
        sa.Column("message_source", sa.Text(), nullable=False, server_default="control"),
        sa.Column("protection", sa.Text(), nullable=False, server_default="{}"),
        sa.Column("paused_attempt", sa.BigInteger()),
        sa.Column("backlog", sa.Text(), nullable=False, server_default="{}"),
        sa.PrimaryKeyConstraint("id", name="pk_jobs"),
        sa.Index("ix_jobs_created_at_id", "created_at", "id"),
        sa.Index("ix_jobs_ended_at_id", "ended_at", "id"),
        sa.Index("ix_jobs_kind_state", "kind", "state"),
        sa.Index("ix_jobs_member_of_created_at_id", "member_of", "created_at", "id"),
        sa.Index("ix_jobs_member_of_ended_at_id", "member_of", "ended_at", "id"),
        sa.Index("ix_jobs_member_of_state_created_at_id_name", "member_of", "state", "created_at", "id", "name"),
        sa.Index("ix_jobs_name", "name"),
        sa.Index("ix_jobs_parent", "parent"),
        sa.Index("ix_jobs_project_state", "project", "state"),
        sa.Index("ix_jobs_references_recorded", "references_recorded"),
        sa.Index("ix_jobs_state_created_at_id_name", "state", "created_at", "id", "name"),
        sa.Index("ix_jobs_user_state", "user", "state"),
    )
    op.create_table(
        "leases",
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("fence", sa.BigInteger(), nullable=False),
        sa.Column("holder", sa.Text()),
        sa.Column("cluster", sa.Text()),
        sa.Column("beats", sa.BigInteger(), nullable=False),
        sa.Column("passed_at", sa.Double()),
        sa.PrimaryKeyConstraint("name", name="pk_leases"),
        sa.UniqueConstraint("name", "fence", name="uq_leases_name_fence"),
    )
    op.create_table(
        "meta",
        sa.Column("key", sa.Text(), nullable=False),
        sa.Column("value", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("key", name="pk_meta"),
    )
    op.create_table(
        "node_events",
        sa.Column("id", ROW_ID, nullable=False),
        sa.Column("node", sa.Text()),
        sa.Column("at", sa.Double(), nullable=False),
        sa.Column("reason", sa.Text(), nullable=False),
        sa.Column("message", sa.Text(), nullable=False),
        sa.Column("actor", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("id", name="pk_node_events"),
        sa.Index("ix_node_events_at", "at"),
        sa.Index("ix_node_events_node_id", "node", "id"),
        sqlite_autoincrement=True,
    )
    op.create_table(
        "nodes",
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("seen", sa.Text(), nullable=False),
        sa.Column("seen_since", sa.Double(), nullable=False),
        sa.Column("version", sa.BigInteger(), nullable=False),
        sa.Column("ids", sa.Text(), nullable=False),
        sa.Column("wish", sa.Text(), nullable=False),
        sa.Column("manual", sa.Text(), nullable=False),
        sa.Column("automatic", sa.Text(), nullable=False),
        sa.Column("uncordoned_at", sa.Double()),
        sa.Column("reported", sa.Text(), nullable=False),
        sa.Column("found", sa.Text(), nullable=False),
        sa.Column("ignored", sa.Text(), nullable=False),
        sa.Column("monitor_memory", sa.Text(), nullable=False),
        sa.Column("strikes", sa.Text(), nullable=False),
        sa.Column("incidents_seen", sa.BigInteger(), nullable=False),
        sa.Column("losses", sa.Text(), nullable=False),
        sa.Column("returns", sa.Text(), nullable=False),
        sa.Column("pending_check", sa.Text(), nullable=False),
        sa.Column("pending_clear", sa.Text(), nullable=False),
        sa.Column("last_check", sa.Text(), nullable=False),
        sa.Column("checks_since_pass", sa.BigInteger(), nullable=False),
        sa.Column("usage", sa.Text()),
        sa.Column("notice", sa.Text(), nullable=False, server_default="null"),
        sa.PrimaryKeyConstraint("name", name="pk_nodes"),
    )
    op.create_table(
        "notices",
        sa.Column("id", ROW_ID, nullable=False),
        sa.Column("at", sa.Double(), nullable=False),
        sa.Column("event", sa.Text(), nullable=False),
        sa.Column("text", sa.Text(), nullable=False),
        sa.Column("node", sa.Text()),
        sa.Column("job_id", sa.Text()),
        sa.Column("project", sa.Text()),
        sa.Column("affected", sa.Text(), nullable=False, server_default="[]"),
        sa.Column("episode", sa.Text()),
        sa.PrimaryKeyConstraint("id", name="pk_notices"),
        sqlite_autoincrement=True,
    )
    op.create_table(
        "owners",
        sa.Column("item", sa.Text(), nullable=False),
        sa.Column("owner", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("item", "owner", name="pk_owners"),
    )
    op.create_table(
        "past_failures",
        sa.Column("id", ROW_ID, nullable=False),
        sa.Column("cause", sa.Text(), nullable=False),
        sa.Column("kind", sa.Text(), nullable=False),
        sa.Column("recovery_seconds", sa.Double()),
        sa.Column("lost_steps", sa.BigInteger()),
        sa.PrimaryKeyConstraint("id", name="pk_past_failures"),
    )
    op.create_table(
        "past_jobs",
        sa.Column("id", ROW_ID, nullable=False),
        sa.Column("queue_wait", sa.Double()),
        sa.Column("start", sa.Double()),
        sa.PrimaryKeyConstraint("id", name="pk_past_jobs"),
    )
    op.create_table(
        "past_labels",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("key", sa.Text(), nullable=False),
        sa.Column("value", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("job_id", "key", name="pk_past_labels"),
    )
    op.create_table(
        "periods",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("attempt", sa.BigInteger(), nullable=False),
        sa.Column("number", sa.BigInteger(), nullable=False),
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("start", sa.Double(), nullable=False),
        sa.Column("day", sa.Double(), nullable=False),
        sa.Column("shares", sa.Text(), nullable=False),
        sa.Column("steps", sa.Double(), nullable=False),
        sa.Column("startup", sa.Double(), nullable=False),
        sa.Column("first_step", sa.Double(), nullable=False),
        sa.Column("productive", sa.Double(), nullable=False),
        sa.Column("data_wait", sa.Double(), nullable=False),
        sa.Column("communication", sa.Double(), nullable=False),
        sa.Column("checkpoint", sa.Double(), nullable=False),
        sa.Column("between_steps", sa.Double(), nullable=False),
        sa.Column("repeated_steps", sa.Double(), nullable=False),
        sa.Column("recovery", sa.Double(), nullable=False),
        sa.Column("moving", sa.Double(), nullable=False),
        sa.Column("ending", sa.Double(), nullable=False),
        sa.Column("unmeasured", sa.Double(), nullable=False),
        sa.Column("preparing", sa.Double(), nullable=False, server_default=sa.text("0")),
        sa.Column("project", sa.Text(), nullable=False, server_default="default"),
        sa.Column("member_of", sa.Text(), nullable=False, server_default=""),
        sa.Column("verification", sa.Double(), nullable=False, server_default=sa.text("0")),
        sa.PrimaryKeyConstraint("job_id", "attempt", "number", name="pk_periods"),
        sa.Index("ix_periods_member_of", "member_of"),
        sa.Index("ix_periods_start", "start"),
    )
    op.create_table(
        "projects",
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("quota", sa.Text(), nullable=False),
        sa.Column("limit", sa.BigInteger()),
        sa.Column("weight", sa.Double(), nullable=False),
        sa.Column("paths", sa.Text(), nullable=False),
        sa.Column("unix_user", sa.Text()),
        sa.Column("cost_limit", sa.Text(), nullable=False, server_default="null"),
        sa.Column("uid", sa.BigInteger()),
        sa.PrimaryKeyConstraint("name", name="pk_projects"),
    )
    op.create_table(
        "stored_items",
        sa.Column("user", sa.Text(), nullable=False),
        sa.Column("item", sa.Text(), nullable=False),
        sa.Column("bytes", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("user", "item", name="pk_stored_items"),
    )
    op.create_table(
        "targets",
        sa.Column("id", ROW_ID, nullable=False),
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("project", sa.Text(), nullable=False),
        sa.Column("events", sa.Text(), nullable=False),
        sa.Column("service", sa.Text(), nullable=False),
        sa.Column("sealed", sa.Text()),
        sa.Column("created_at", sa.Double(), nullable=False),
        sa.Column("health", sa.Text(), nullable=False),
        sa.Column("created_with", sa.Text()),
        sa.PrimaryKeyConstraint("id", name="pk_targets"),
        sa.UniqueConstraint("name", name="uq_targets_name"),
        sqlite_autoincrement=True,
    )
    op.create_table(
        "used_tickets",
        sa.Column("id", sa.Text(), nullable=False),
        sa.Column("used_at", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("id", name="pk_used_tickets"),
    )
    op.create_table(
        "users",
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("role", sa.Text(), nullable=False),
        sa.Column("projects", sa.Text(), nullable=False),
        sa.Column("created_at", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("name", name="pk_users"),
    )
    op.create_table(
        "attempts",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("number", sa.BigInteger(), nullable=False),
        sa.Column("state", sa.Text(), nullable=False),
        sa.Column("nodes", sa.Text(), nullable=False),
        sa.Column("nodes_added", sa.BigInteger(), nullable=False),
        sa.Column("cpus_per_node", sa.Double(), nullable=False),
        sa.Column("gpus_per_node", sa.BigInteger(), nullable=False),
        sa.Column("memory_gb", sa.Double(), nullable=False),
        sa.Column("created_at", sa.Double(), nullable=False),
        sa.Column("first_generation", sa.BigInteger(), nullable=False),
        sa.Column("generation", sa.BigInteger(), nullable=False),
        sa.Column("report_version", sa.BigInteger(), nullable=False),
        sa.Column("events_seen", sa.BigInteger(), nullable=False),
        sa.Column("checkpoints_seen", sa.Double()),
        sa.Column("checks_seen", sa.Double()),
        sa.Column("prior_best_step", sa.BigInteger()),
        sa.Column("ranks", sa.Text(), nullable=False),
        sa.Column("meter", sa.Text(), nullable=False),
        sa.Column("outcome", sa.Text()),
        sa.Column("reason", sa.Text(), nullable=False),
        sa.Column("message", sa.Text(), nullable=False),
        sa.Column("started_at", sa.Double()),
        sa.Column("ended_at", sa.Double()),
        sa.Column("intake", sa.Text(), nullable=False, server_default="{}"),
        sa.PrimaryKeyConstraint("job_id", "number", name="pk_attempts"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_attempts_job_id", ondelete="CASCADE"),
        sa.Index("ix_attempts_state", "state"),
    )
    op.create_table(
        "checkpoints",
        sa.Column("id", ROW_ID, nullable=False),
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("attempt", sa.BigInteger(), nullable=False),
        sa.Column("generation", sa.BigInteger(), nullable=False),
        sa.Column("step", sa.BigInteger(), nullable=False),
        sa.Column("url", sa.Text(), nullable=False),
        sa.Column("bytes", sa.BigInteger(), nullable=False),
        sa.Column("files", sa.BigInteger(), nullable=False),
        sa.Column("world_size", sa.BigInteger(), nullable=False),
        sa.Column("committed_at", sa.Double(), nullable=False),
        sa.Column("write_seconds", sa.Double(), nullable=False),
        sa.Column("verified_at", sa.Double()),
        sa.Column("problem", sa.Text()),
        sa.Column("pinned_at", sa.Double()),
        sa.Column("finite", sa.Boolean(), nullable=False),
        sa.Column("ruined", sa.Boolean(), nullable=False),
        sa.PrimaryKeyConstraint("id", name="pk_checkpoints"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_checkpoints_job_id", ondelete="CASCADE"),
        sa.UniqueConstraint("url", name="uq_checkpoints_url"),
        sa.Index("ix_checkpoints_job_id_id", "job_id", "id"),
        sqlite_autoincrement=True,
    )
    op.create_table(
        "data_references",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("kind", sa.Text(), nullable=False),
        sa.Column("source", sa.Text(), nullable=False),
        sa.Column("checkpoint", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("job_id", "kind", "source", "checkpoint", name="pk_data_references"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_data_references_job_id", ondelete="CASCADE"),
        sa.Index("ix_data_references_source", "source"),
    )
    op.create_table(
        "deliveries",
        sa.Column("target_id", sa.BigInteger(), nullable=False),
        sa.Column("id", sa.BigInteger(), nullable=False),
        sa.Column("at", sa.Double(), nullable=False),
        sa.Column("event", sa.Text(), nullable=False),
        sa.Column("text", sa.Text(), nullable=False),
        sa.Column("node", sa.Text()),
        sa.Column("job_id", sa.Text()),
        sa.Column("project", sa.Text()),
        sa.Column("episode", sa.Text()),
        sa.PrimaryKeyConstraint("target_id", "id", name="pk_deliveries"),
        sa.ForeignKeyConstraint(["target_id"], ["targets.id"], name="fk_deliveries_target_id", ondelete="CASCADE"),
    )
    op.create_table(
        "events",
        sa.Column("id", ROW_ID, nullable=False),
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("at", sa.Double(), nullable=False),
        sa.Column("reason", sa.Text(), nullable=False),
        sa.Column("message", sa.Text(), nullable=False),
        sa.Column("source", sa.Text(), nullable=False),
        sa.Column("source_seq", sa.BigInteger()),
        sa.Column("attempt", sa.BigInteger()),
        sa.Column("generation", sa.BigInteger()),
        sa.Column("rank", sa.BigInteger()),
        sa.Column("member_of", sa.Text(), nullable=False, server_default=""),
        sa.PrimaryKeyConstraint("id", name="pk_events"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_events_job_id", ondelete="CASCADE"),
        sa.UniqueConstraint("job_id", "source", "source_seq", name="uq_events_job_id_source_source_seq"),
        sa.Index("ix_events_job_id_id", "job_id", "id"),
        sa.Index("ix_events_member_of_at", "member_of", "at"),
        sa.Index("ix_events_member_of_reason_at", "member_of", "reason", "at"),
        sa.Index("ix_events_reason_job_id", "reason", "job_id"),
        sqlite_autoincrement=True,
    )
    op.create_table(
        "idempotency_keys",
        sa.Column("key", sa.Text(), nullable=False),
        sa.Column("body_hash", sa.Text(), nullable=False),
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("created_at", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("key", name="pk_idempotency_keys"),
        sa.ForeignKeyConstraint(
            ["job_id"], ["jobs.id"], name="fk_idempotency_keys_job_id", ondelete="CASCADE", deferrable=True, initially="DEFERRED"
        ),
        sa.Index("ix_idempotency_keys_job_id", "job_id"),
    )
    op.create_table(
        "incidents",
        sa.Column("id", ROW_ID, nullable=False),
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("attempt", sa.BigInteger(), nullable=False),
        sa.Column("generation", sa.BigInteger(), nullable=False),
        sa.Column("at", sa.Double(), nullable=False),
        sa.Column("cause", sa.Text(), nullable=False),
        sa.Column("kind", sa.Text(), nullable=False),
        sa.Column("evidence", sa.Text(), nullable=False),
        sa.Column("action", sa.Text(), nullable=False),
        sa.Column("action_reason", sa.Text(), nullable=False),
        sa.Column("hint", sa.Text(), nullable=False),
        sa.Column("blamed_rank", sa.BigInteger()),
        sa.Column("blamed_node", sa.Text()),
        sa.Column("blamed_node_name", sa.Text()),
        sa.Column("exit_code", sa.BigInteger()),
        sa.Column("signal", sa.BigInteger()),
        sa.Column("excerpt", sa.Text(), nullable=False),
        sa.Column("stacks", sa.Text(), nullable=False),
        sa.Column("drill", sa.Text()),
        sa.Column("last_step", sa.BigInteger()),
        sa.Column("resumed_step", sa.BigInteger()),
        sa.Column("lost_steps", sa.BigInteger()),
        sa.Column("restored_from", sa.Text(), nullable=False),
        sa.Column("phases_ms", sa.Text(), nullable=False),
        sa.Column("recovery_seconds", sa.Double()),
        sa.Column("recovered_at", sa.Double()),
        sa.Column("number", sa.BigInteger(), nullable=False),
        sa.Column("verification", sa.Text(), server_default="unverified"),
        sa.Column("verification_detail", sa.Text(), nullable=False, server_default="An earlier release of KeepStep recorded this incident"),
        sa.Column("verification_steps", sa.BigInteger(), nullable=False, server_default=sa.text("0")),
        sa.Column("at_least", sa.Boolean(), nullable=False, server_default=sa.false()),
        sa.PrimaryKeyConstraint("id", name="pk_incidents"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_incidents_job_id", ondelete="CASCADE"),
        sa.UniqueConstraint("job_id", "attempt", "generation", "number", name="uq_incidents_job_id_attempt_generation_number"),
        sqlite_autoincrement=True,
    )
    op.create_table(
        "job_gpu_samples",
        sa.Column("owner", sa.Text(), nullable=False),
        sa.Column("slot", sa.BigInteger(), nullable=False),
        sa.Column("sample", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("owner", "slot", name="pk_job_gpu_samples"),
        sa.ForeignKeyConstraint(["owner"], ["jobs.id"], name="fk_job_gpu_samples_owner", ondelete="CASCADE"),
    )
    op.create_table(
        "job_stamps",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("stamp", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("job_id", name="pk_job_stamps"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_job_stamps_job_id", ondelete="CASCADE"),
    )
    op.create_table(
        "labels",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("key", sa.Text(), nullable=False),
        sa.Column("value", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("job_id", "key", name="pk_labels"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_labels_job_id", ondelete="CASCADE"),
        sa.Index("ix_labels_key_value", "key", "value"),
    )
    op.create_table(
        "members",
        sa.Column("set_id", sa.Text(), nullable=False),
        sa.Column("number", sa.BigInteger(), nullable=False),
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("status", sa.Text(), nullable=False),
        sa.Column("rung", sa.BigInteger(), nullable=False),
        sa.Column("step", sa.BigInteger()),
        sa.Column("score", sa.Double()),
        sa.Column("run_s", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("set_id", "number", name="pk_members"),
        sa.ForeignKeyConstraint(["set_id"], ["jobs.id"], name="fk_members_set_id", ondelete="CASCADE"),
        sa.Index("ix_members_job_id", "job_id"),
        sa.Index("ix_members_set_id_status_number", "set_id", "status", "number"),
    )
    op.create_table(
        "node_gpu_samples",
        sa.Column("owner", sa.Text(), nullable=False),
        sa.Column("slot", sa.BigInteger(), nullable=False),
        sa.Column("sample", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("owner", "slot", name="pk_node_gpu_samples"),
        sa.ForeignKeyConstraint(["owner"], ["nodes.name"], name="fk_node_gpu_samples_owner", ondelete="CASCADE"),
    )
    op.create_table(
        "reports",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("report", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("job_id", name="pk_reports"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_reports_job_id", ondelete="CASCADE"),
    )
    op.create_table(
        "secrets",
        sa.Column("job_id", sa.Text(), nullable=False),
        sa.Column("sealed", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("job_id", name="pk_secrets"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_secrets_job_id", ondelete="CASCADE"),
    )
    op.create_table(
        "tokens",
        sa.Column("id", sa.Text(), nullable=False),
        sa.Column("user", sa.Text(), nullable=False),
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("sha256", sa.Text(), nullable=False),
        sa.Column("created_at", sa.Double(), nullable=False),
        sa.Column("expires_at", sa.Double(), nullable=False),
        sa.Column("last_used_at", sa.Double()),
        sa.Column("created_with", sa.Text()),
        sa.PrimaryKeyConstraint("id", name="pk_tokens"),
        sa.ForeignKeyConstraint(["user"], ["users.name"], name="fk_tokens_user", ondelete="CASCADE"),
        sa.UniqueConstraint("sha256", name="uq_tokens_sha256"),
    )


def _create_triggers() -> None:
    """Stamp each job that has not ended, whenever its row or one of its attempts changes."""
    dialect = op.get_bind().dialect.name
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
