"""Adapt the data of release 0.3 to what release 0.4 adds and removes."""

import json
from typing import Any

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"

JOBS = sa.table("jobs", sa.column("id"), sa.column("spec"))
TARGETS = sa.table("targets", sa.column("id"), sa.column("events"))
# Each is (section, field).
REMOVED_FIELDS: list[tuple[str, str]] = [
    ("restart", "keep_gb"),
]


def upgrade() -> None:
    _drop_stamps()
    op.add_column("attempts", sa.Column("reserves", sa.Text, nullable=False, server_default="[]"))
    _move_lease_to_meta()
    _migrate_specs()
    _remove_studies_from_specs()
    _drop_claims()
    _merge_verification_steps()
    _migrate_targets()
    _merge_outboxes()
    op.drop_table("past_jobs")
    op.drop_table("past_failures")
    _turn_uploads_into_paths()
    op.execute("ALTER TABLE jobs DROP COLUMN estimated_start_at")
    _merge_node_columns()
    op.add_column("jobs", sa.Column("first_job_id", sa.Text))
    _label_periods()  # last, because it copies the labels that other steps add


def _move_lease_to_meta() -> None:
    op.execute("INSERT INTO meta (key, value) SELECT 'fence', CAST(fence AS TEXT) FROM leases")
    op.execute("INSERT INTO meta (key, value) SELECT 'cluster', coalesce(cluster, '') FROM leases")
    op.drop_table("leases")


def _label_periods() -> None:
    """Give each period the user and the labels of its job, also of a deleted one."""
    op.add_column("periods", sa.Column("user", sa.Text))
    op.add_column("periods", sa.Column("labels", sa.Text, nullable=False, server_default="{}"))
    connection = op.get_bind()
    query = """SELECT job_id, key, value FROM labels UNION ALL SELECT job_id, key, value FROM past_labels
        UNION ALL SELECT id, '@user', jobs."user" FROM jobs"""
    labels_by_job: dict[str, dict[str, str]] = {}
    for job_id, key, value in connection.execute(sa.text(query)):
        labels_by_job.setdefault(job_id, {})[key] = value
    periods = sa.table("periods", sa.column("job_id"), sa.column("user"), sa.column("labels"))
    for job_id, labels in labels_by_job.items():
        user = labels.pop("@user", None) or None
        connection.execute(sa.update(periods).filter_by(job_id=job_id).values(user=user, labels=json.dumps(labels)))
    op.drop_table("past_labels")


def _merge_outboxes() -> None:
    """Move the notifications that wait, in both of 0.3's tables, into one outbox."""
    op.add_column("targets", sa.Column("user", sa.Text))
    op.create_table(
        "outbox",
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), nullable=False),
        sa.Column("target_id", sa.BigInteger, nullable=False),
        sa.Column("at", sa.Double, nullable=False),
        *(sa.Column(name, sa.Text, nullable=False) for name in ("event", "text")),
        *(sa.Column(name, sa.Text) for name in ("node", "job_id", "project")),
        sa.PrimaryKeyConstraint("id", name="pk_outbox"),
        sa.ForeignKeyConstraint(["target_id"], ["targets.id"], name="fk_outbox_target_id", ondelete="CASCADE"),
        sqlite_autoincrement=True,
    )
    op.create_index("ix_outbox_target_id_id", "outbox", ["target_id", "id"])
    insert = "INSERT INTO outbox (target_id, at, event, text, node, job_id, project)"
    op.execute(f"{insert} SELECT target_id, at, event, text, node, job_id, project FROM deliveries ORDER BY id")
    op.execute(
        f"""{insert} SELECT t.id, n.at, n.event, n.text, n.node, n.job_id, n.project FROM notices n JOIN targets t
        ON (t.project IN ('*', n.project) OR n.affected LIKE '%"' || t.project || '"%')
        AND (t.events = '[]' OR t.events LIKE '%"' || n.event || '"%') ORDER BY n.id"""
    )
    op.drop_table("deliveries")
    op.drop_table("notices")


def _migrate_targets() -> None:
    """Replace the event CurveJumped. Dropping it could leave no event, which stands for all.

    Jobs that used to fail may now need action instead, so their targets get that event too.
    """
    connection = op.get_bind()
    for target_id, stored in connection.execute(sa.select(TARGETS)).all():
        events = json.loads(stored.replace("CurveJumped", "ResumeDiffers"))
        if "JobFailed" in events:
            events.append("NeedsAction")
        unique = json.dumps(list(dict.fromkeys(events)))
        connection.execute(sa.update(TARGETS).filter_by(id=target_id).values(events=unique))


def _drop_stamps() -> None:
    """Drop the table that marked changed jobs, with its triggers."""
    is_sqlite = op.get_bind().dialect.name == "sqlite"
    for table in ("jobs", "attempts"):
        for verb in ("insert", "update", "delete"):
            name = f"stamp_{table}_{verb}"
            op.execute(f"DROP TRIGGER IF EXISTS {name}" if is_sqlite else f"DROP FUNCTION IF EXISTS {name} CASCADE")
    op.drop_table("job_stamps")


def _drop_claims() -> None:
    """Let the scheduler plan each preemption again, because victims no longer move or shrink."""
    connection = op.get_bind()
    jobs = sa.table("jobs", sa.column("id"), sa.column("turn"))
    for job_id, stored in connection.execute(sa.select(jobs).where(jobs.c.turn.contains('"evictions"'))).all():
        turn = json.dumps(json.loads(stored) | {"claim": None})
        connection.execute(sa.update(jobs).filter_by(id=job_id).values(turn=turn))


def _merge_node_columns() -> None:
    """Store each node's record as one document. Pending checks are dropped, and come again."""
    documents = ["seen", "ids", "manual", "automatic", "notice", "reported", "found", "ignored"]
    documents += ["strikes", "losses", "returns", "last_check"]
    values = ["uncordoned_at", "monitor_memory", "incidents_seen", "checks_since_pass"]
    op.execute("ALTER TABLE nodes RENAME COLUMN wish TO desired")
    op.add_column("nodes", sa.Column("record", sa.Text, nullable=False, server_default="null"))
    connection = op.get_bind()
    for row in connection.execute(sa.text("SELECT * FROM nodes")).mappings().all():
        record = {name: row[name] for name in ("name", "seen_since", *values)}
        try:
            record |= {name: json.loads(row[name], object_hook=_rename_wish) for name in documents}
        except ValueError:  # the server replaces a damaged record
            continue
        record["monitor_conditions"] = record.pop("reported")
        # Nothing would end these conditions any more.
        record["server_conditions"] = [
            one for one in record.pop("found") if one["type"] != "StorageUnverified" and not one["subject"].startswith("worker ")
        ]
        update = sa.text("UPDATE nodes SET record = :record WHERE name = :name")
        connection.execute(update, {"record": json.dumps(record), "name": row["name"]})
    for name in (*documents, *values, "pending_check", "pending_clear"):
        op.execute(f'ALTER TABLE nodes DROP COLUMN "{name}"')


def _rename_wish(part: dict[str, Any]) -> dict[str, Any]:
    if "wish" in part and ("owner" in part or "address" in part):  # a cordon or a worker
        part["desired"] = part.pop("wish")
    return part


def _turn_uploads_into_paths() -> None:
    """Name each upload by its path. Its owners stay, but it no longer counts toward a limit."""
    op.drop_table("deleted_uploads")
    op.execute("DELETE FROM data_references WHERE source LIKE 'upload%'")
    op.execute("DELETE FROM owners WHERE owner LIKE 'sender%'")
    op.execute("DELETE FROM stored_items WHERE item LIKE '%-%'")  # a bundle's hash has no dash
    connection = op.get_bind()
    storage = connection.scalar(sa.text("SELECT value FROM meta WHERE key = 'storage'"))
    if storage is None:  # no server has written to any storage
        return
    folder = json.dumps(f"{storage.rstrip('/')}/uploads/", ensure_ascii=False).removesuffix('"')
    renamed = sa.func.replace(JOBS.c.spec, '"upload://', folder)
    connection.execute(sa.update(JOBS).where(JOBS.c.spec.contains('"upload://')).values(spec=renamed))


def _migrate_specs() -> None:
    connection = op.get_bind()
    for job_id in connection.scalars(sa.select(JOBS.c.id)).all():
        spec = json.loads(connection.scalar(sa.select(JOBS.c.spec).filter_by(id=job_id)))
        _migrate_spec(spec)
        connection.execute(sa.update(JOBS).filter_by(id=job_id).values(spec=json.dumps(spec)))


def _migrate_spec(spec: dict[str, Any]) -> None:
    if spec.get("restart", {}).get("divergence") == "roll_back":
        spec["restart"]["divergence"] = "auto"
    checkpoint = spec.get("checkpoint", {})
    if checkpoint.get("every_steps") == 100 and checkpoint.get("every_seconds") is None:  # defaults
        checkpoint.update(every_steps=None, every_seconds="auto")
    spec.pop("left_out", None)
    # Older jobs lack the sections and fields that came later.
    for section, field in REMOVED_FIELDS:
        spec.get(section, {}).pop(field, None)


def _remove_studies_from_specs() -> None:
    connection = op.get_bind()
    for job_id in connection.scalars(sa.select(JOBS.c.id)).all():
        spec = json.loads(connection.scalar(sa.select(JOBS.c.spec).filter_by(id=job_id)))
        spec.pop("study", None)
        (spec.get("trial") or {}).pop("fingerprints", None)
        connection.execute(sa.update(JOBS).filter_by(id=job_id).values(spec=json.dumps(spec)))


def _merge_verification_steps() -> None:
    """Count the steps that were repeated on purpose as lost, and their time as repeated."""
    op.execute("UPDATE incidents SET lost_steps = lost_steps + verification_steps")
    op.execute("ALTER TABLE incidents DROP COLUMN verification_steps")
    op.execute("UPDATE periods SET repeated_steps = repeated_steps + verification")
    op.execute("ALTER TABLE periods DROP COLUMN verification")
    connection = op.get_bind()
    attempts = sa.table("attempts", sa.column("job_id"), sa.column("number"), sa.column("meter"))
    query = sa.select(attempts).where(attempts.c.meter.contains('"verification"'))
    for job_id, number, meter in connection.execute(query).all():
        merged = json.dumps(json.loads(meter, object_hook=_merge_verification_bucket))
        connection.execute(sa.update(attempts).filter_by(job_id=job_id, number=number).values(meter=merged))


def _merge_verification_bucket(part: dict[str, Any]) -> dict[str, Any]:
    if "verification" in part:
        part["repeated_steps"] = part.get("repeated_steps", 0.0) + part.pop("verification")
    if part.get("pending") == "verification":
        part["pending"] = "repeated_steps"
    return part
