"""Adapt the data of release 0.3 to what release 0.4 adds and removes."""

import itertools
import json
import logging
import re
import time
from collections.abc import Sequence
from typing import Any

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"

JOBS = sa.table("jobs", sa.column("id"), sa.column("spec"))
TARGETS = sa.table("targets", sa.column("id"), sa.column("events"))
FINAL = ("SUCCEEDED", "FAILED", "CANCELLED")
# Each is (section, field).
REMOVED_FIELDS: list[tuple[str, str]] = [
    ("restart", "keep_gb"),
    ("trial", "fingerprints"),
]
# Each new name, with the old ones that it replaces.
MERGED_REASONS = {
    "Queued": "Submitted Resumed",
    "NeedsAction": "SecretsLocked NotRemoved",
    "WaitingForQuota": "WaitingForTurn",
    "Starting": "Placed Warming Launched",
    "Stopping": "SuspendRequested CancelRequested Ending",
    "Cancelled": "Stopped ParentEnded",
    "WaitingForNodes": "TooFewNodes",
    "NodeLost": "GroupLost ProcessesStuck",
    "CannotStart": "StartTimeout NoRoomForCheckpoint StorageRefused",
    "UserError": "ProtectionTooLow",
    "BudgetSpent": "NoProgress",
    "NoValidCheckpoint": "UnsuitedCheckpoint",
    "Requested": "SpecChanged ResumeRequested Deleted DrillInjected ExecStarted PinChanged",
    "Notice": "Restoring ComponentRestarted SavingResumed SettingsChanged PackageConflict "
    "FinishedWithoutProgress StoreUnprotected RecordIncomplete",
    "Misconfigured": "ResizeRefused VariableIgnored SecretNotMasked ScriptNotFound UntestedVersion CostUnknown GpuIdle",
    "NodesChanged": "NodesChanging",
    "StateUnusable": "CheckpointUnverified",
    "CheckpointFailed": "RetentionFailed",
    "StateNotSaved": "RanksNotJoined",
}
MERGED_CAUSES = {
    "node_lost": "group_lost processes_stuck",
    "cannot_start": "start_timeout no_room_for_checkpoint",
    "storage_unavailable": "files_unseen outputs",
}


def upgrade() -> None:
    _drop_stamps()
    _dissolve_sweeps_and_studies()
    op.add_column("attempts", sa.Column("reserves", sa.Text, nullable=False, server_default="[]"))
    _move_lease_to_meta()
    _migrate_specs()
    _drop_claims()
    _merge_verification_steps()
    _merge_outboxes()
    _migrate_targets()
    op.drop_table("past_jobs")
    op.drop_table("past_failures")
    _turn_uploads_into_paths()
    op.execute("ALTER TABLE jobs DROP COLUMN estimated_start_at")
    _merge_node_columns()
    _replace_gpu_samples()
    op.drop_index("ix_jobs_references_recorded")
    op.execute("ALTER TABLE jobs DROP COLUMN references_recorded")
    _merge_stop_columns()
    _merge_names()
    _simplify_accounts()
    _merge_status_columns()
    for name in ("defaults", "sealed_secrets"):
        op.add_column("projects", sa.Column(name, sa.Text, nullable=False, server_default="{}"))
    _label_periods()  # last, because it copies the labels that other steps add


def _merge_names() -> None:
    """Rename reasons and causes. Events that 0.4 no longer writes keep their names."""
    op.execute("UPDATE jobs SET reason = 'Recovering' WHERE reason = 'GroupLost'")
    columns = [(table, "reason", MERGED_REASONS) for table in ("jobs", "attempts", "events")]
    for table, name, merged in (*columns, ("incidents", "cause", MERGED_CAUSES)):
        rows = sa.table(table, sa.column(name))
        for new, old in merged.items():
            op.execute(sa.update(rows).where(rows.c[name].in_(old.split())).values({name: new}))


def _move_lease_to_meta() -> None:
    op.execute("INSERT INTO meta (key, value) SELECT 'fence', CAST(fence AS TEXT) FROM leases")
    op.execute("INSERT INTO meta (key, value) SELECT 'cluster', coalesce(cluster, '') FROM leases")
    op.drop_table("leases")


def _simplify_accounts() -> None:
    """Forget which token has created what, and how much code each user has sent."""
    op.execute("ALTER TABLE tokens DROP COLUMN created_with")
    op.execute("ALTER TABLE targets DROP COLUMN created_with")
    op.drop_table("stored_items")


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


def _merge_status_columns() -> None:
    """Move the fields of jobs that SQL does not need into one document."""
    values = ["generation", "step", "restarts", "stalled", "started_at", "look_again_at"]
    values += ["suspended_at", "suspended_s", "longest_pause", "message_source"]
    documents = ["metrics", "failures", "open_incidents", "saving", "pace", "waits", "pause"]
    documents += ["turn", "chain", "chosen", "protection"]
    renamed = {"turn": "scheduling", "chain": "awaits"}
    op.add_column("jobs", sa.Column("status", sa.Text, nullable=False, server_default="{}"))
    connection = op.get_bind()
    for job in connection.execute(sa.text("SELECT * FROM jobs")).mappings().all():
        # The documents stay text, so that a damaged one affects only its job.
        texts = {name: json.dumps(job[name]) for name in values} | {name: job[name] for name in documents}
        status = ",".join(f'"{renamed.get(name, name)}":{text}' for name, text in texts.items())
        statement = sa.text("UPDATE jobs SET status = :status WHERE id = :id")
        connection.execute(statement, {"status": f"{{{status}}}", "id": job["id"]})
    for name in (*values, *documents, "backlog"):
        op.execute(f"ALTER TABLE jobs DROP COLUMN {name}")


def _merge_stop_columns() -> None:
    """Record in one column why each job stops. The server finds reached cost limits again."""
    op.add_column("jobs", sa.Column("stop", sa.Text, nullable=False, server_default="null"))
    connection = op.get_bind()
    query = """
        SELECT jobs.*, attempts.state AS attempt_state, attempts.reason AS attempt_reason
        FROM jobs LEFT JOIN attempts ON attempts.job_id = jobs.id AND attempts.number = jobs.attempt
    """
    for job in connection.execute(sa.text(query)).all():
        cause = _find_stop_cause(job)
        if cause is not None:
            stop = json.dumps({"cause": cause, "grace_s": job.grace_s, "saves": not job.forced})
            statement = sa.text("UPDATE jobs SET stop = :stop WHERE id = :id")
            connection.execute(statement, {"stop": stop, "id": job.id})
    for column in ("desired", "grace_s", "forced", "paused_attempt"):
        op.execute(f"ALTER TABLE jobs DROP COLUMN {column}")


def _find_stop_cause(job: sa.Row[Any]) -> str | None:
    if job.desired == "CANCEL":
        return "cancel"
    if job.desired == "SUSPEND":
        return "resume_differs" if job.paused_attempt == job.attempt else "suspend"
    if job.attempt_state == "ENDED":
        return None
    return {"TakenDown": "takedown", "RunTimeout": "run_timeout"}.get(job.attempt_reason)


def _migrate_targets() -> None:
    """Replace removed events. Dropping them could leave no event, which stands for all.

    Jobs that used to fail may now need action instead, so their targets get that event too.
    """
    connection = op.get_bind()
    for target_id, stored in connection.execute(sa.select(TARGETS)).all():
        renamed = stored.replace("CurveJumped", "ResumeDiffers").replace("BreakerReset", "BreakerTripped")
        events = json.loads(re.sub(r"Node(Cordoned|Draining|Uncordoned|Lost)|NoNodeLeft", "NodeNeedsAction", renamed))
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


def _replace_gpu_samples() -> None:
    op.create_table(
        "gpu_samples",
        sa.Column("node", sa.Text),
        sa.Column("job_id", sa.Text),
        sa.Column("slot", sa.BigInteger, nullable=False),
        sa.Column("sample", sa.Text, nullable=False),
        sa.ForeignKeyConstraint(["node"], ["nodes.name"], name="fk_gpu_samples_node", ondelete="CASCADE"),
        sa.ForeignKeyConstraint(["job_id"], ["jobs.id"], name="fk_gpu_samples_job_id", ondelete="CASCADE"),
        sa.UniqueConstraint("node", "slot", name="uq_gpu_samples_node_slot"),
        sa.UniqueConstraint("job_id", "slot", name="uq_gpu_samples_job_id_slot"),
    )
    for table in ("node_gpu_samples", "job_gpu_samples"):  # they know no single GPU
        op.drop_table(table)


def _turn_uploads_into_paths() -> None:
    """Name each upload by its path. Its owners stay."""
    op.drop_table("deleted_uploads")
    op.execute("DELETE FROM data_references WHERE source LIKE 'upload%'")
    op.execute("DELETE FROM owners WHERE owner LIKE 'sender%'")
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
        (spec.get(section) or {}).pop(field, None)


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


def _dissolve_sweeps_and_studies() -> None:
    """Turn their members into labeled jobs, and their own rows into ended jobs without attempts."""
    connection = op.get_bind()
    owners = connection.execute(sa.text("SELECT * FROM jobs WHERE kind != 'job' ORDER BY created_at, id")).all()
    best_members = {owner.id: json.loads(owner.set_state)["best"] for owner in owners}
    winners = {owner_id: best["job_id"] for owner_id, best in best_members.items() if best}
    unfinished = [owner for owner in owners if owner.state not in FINAL]
    label_by_owner = _choose_labels(owners)
    for owner in owners:
        for member in connection.execute(sa.text("SELECT * FROM jobs WHERE member_of = :id"), {"id": owner.id}).all():
            _release_member(member, owner, label_by_owner[owner.id])
    for owner in unfinished:
        _end_unfinished(owner, label_by_owner[owner.id])
    _detach_jobs(winners, {owner.id for owner in unfinished})
    for owner_id, winner_id in winners.items():
        # Keep the best member's outputs for the jobs that named its sweep.
        has_both = "SELECT job_id FROM data_references WHERE source = :winner AND kind = 'inputs'"
        move = f"UPDATE data_references SET source = :winner WHERE source = :owner AND kind = 'inputs' AND job_id NOT IN ({has_both})"
        connection.execute(sa.text(move), {"owner": owner_id, "winner": winner_id})
    op.execute("UPDATE attempts SET reason = 'SuspendRequested' WHERE reason = 'AtRung'")
    op.drop_table("members")
    op.drop_table("reports")
    for index in ("kind_state", "member_of_created_at_id", "member_of_ended_at_id", "member_of_state_created_at_id_name"):
        op.drop_index(f"ix_jobs_{index}")
    for index in ("events_member_of_at", "events_member_of_reason_at", "periods_member_of"):
        op.drop_index(f"ix_{index}")
    for column in ("kind", "member_of", "set_state", "stop_at"):
        op.execute(f"ALTER TABLE jobs DROP COLUMN {column}")
    for table in ("events", "periods"):
        op.execute(f"ALTER TABLE {table} DROP COLUMN member_of")


def _choose_labels(owners: Sequence[sa.Row[Any]]) -> dict[str, str]:
    """Return a label value for each sweep or study, by id. Equal names get .2, .3, because commands act on all jobs of a label."""
    owner_by_value: dict[str, str] = {}
    for owner in owners:
        candidates = itertools.chain([owner.name], (f"{owner.name[:190]}.{number}" for number in itertools.count(2)))
        owner_by_value[next(value for value in candidates if value not in owner_by_value)] = owner.id
    return {owner_id: value for value, owner_id in owner_by_value.items()}


def _release_member(member: sa.Row[Any], owner: sa.Row[Any], label_value: str) -> None:
    """Give a member its label, and the limits and requests that its sweep or study applied to it."""
    connection = op.get_bind()
    spec = json.loads(member.spec)
    sweep = json.loads(owner.spec).get("sweep")
    label = {"job": member.id, "key": owner.kind, "value": label_value}
    connection.execute(sa.text("DELETE FROM labels WHERE job_id = :job AND key = :key"), label)
    connection.execute(sa.text("INSERT INTO labels (job_id, key, value) VALUES (:job, :key, :value)"), label)
    connection.execute(sa.text("UPDATE periods SET name = :name WHERE job_id = :job"), {"job": member.id, "name": member.name})
    # Only the owner had references to the data that their common spec names by path.
    inherit = """INSERT INTO data_references (job_id, kind, source, checkpoint)
        SELECT :member, kind, source, checkpoint FROM data_references WHERE job_id = :owner ON CONFLICT DO NOTHING"""
    connection.execute(sa.text(inherit), {"member": member.id, "owner": owner.id})
    spec["labels"] = dict([*spec.get("labels", {}).items()][:63]) | {owner.kind: label_value}  # a spec has at most 64
    if sweep:
        spec["max_parallel"] = {"label": "sweep", "jobs": sweep["max_parallel"]}
    changes: dict[str, Any] = {"spec": json.dumps(spec)}
    limit = json.loads(owner.cost_limit) or {}
    if limit and member.cost_limit == "null":
        changes["cost_limit"] = json.dumps({"amount": limit["amount"] / json.loads(owner.set_state)["total"]})
    changes["parent"] = member.parent or owner.parent  # it shows whose code the job runs
    changes["suspended_by"] = member.suspended_by or owner.suspended_by
    if member.state not in FINAL and member.desired != "CANCEL":
        # A trial is useless without its study. With halving, most members were not meant to run to their end.
        if not sweep or owner.desired == "CANCEL":
            changes["desired"] = "CANCEL"
        elif sweep["halving"] or owner.desired == "SUSPEND" or limit.get("reached"):
            changes["desired"] = "SUSPEND"
            if member.state == "SUSPENDED":
                changes |= {"reason": "Suspended", "message": "suspended until you resume it"}
    _update_job(member.id, changes)


def _end_unfinished(owner: sa.Row[Any], label_value: str) -> None:
    """Cancel the row of an unfinished sweep or study. Its message and the log say what is left to do."""
    state = json.loads(owner.set_state)
    message = "release 0.4 has cancelled this study; run `keepstep study` again"
    if owner.kind == "sweep":
        message = f"release 0.4 has turned this sweep into ordinary jobs with the label sweep={label_value}"
        if state["started"] < state["total"]:
            message += f". Its jobs {state['started']} to {state['total'] - 1} were never created; submit their values again"
    logging.getLogger(__name__).warning("%s (%s) of user %s: %s", owner.name, owner.id, owner.user, message)
    ending = {"state": "CANCELLED", "desired": "CANCEL", "reason": "Cancelled", "message": message}
    _update_job(owner.id, ending | {"ended_at": max(time.time(), owner.started_at or owner.created_at), "suspended_at": None})


def _detach_jobs(winners: dict[str, str], unfinished_ids: set[str]) -> None:
    """Remove both sections from all specs, and let an input from a sweep name its best member."""
    connection = op.get_bind()
    for job_id in connection.scalars(sa.select(JOBS.c.id)).all():
        job = connection.execute(sa.text("SELECT spec, chain FROM jobs WHERE id = :id"), {"id": job_id}).one()
        spec = {name: value for name, value in json.loads(job.spec).items() if name not in ("sweep", "study")}
        for source in spec.get("inputs", {}).values():
            if isinstance(source, dict):
                source["job"] = winners.get(source["job"], source["job"])
        for condition in spec.get("after", ()):
            # The sweep's jobs may still run, so the end of its row must cancel a waiting job, and not start it.
            if condition["job"] in unfinished_ids:
                condition["state"] = "succeeded"
        chain = json.loads(job.chain).get("awaits", [])
        _update_job(job_id, {"spec": json.dumps(spec), "chain": json.dumps(chain)})


def _update_job(job_id: str, values: dict[str, Any]) -> None:
    jobs = sa.table("jobs", sa.column("id"), *map(sa.column, values))
    op.get_bind().execute(sa.update(jobs).filter_by(id=job_id).values(values))
