"""The tables. Columns have the names of the dataclass fields that they store.

- Times are doubles in Unix seconds: the same in both databases, and without time zones. In
  PostgreSQL, ``to_timestamp`` formats them.
- JSON is stored as text, because PostgreSQL's JSON type rejects NaN, which a loss can be.
- Deleting a job deletes all its rows, except its periods and its entries in the audit log.
"""

from typing import Any

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    Double,
    ForeignKey,
    Index,
    Integer,
    MetaData,
    Table,
    Text,
    UniqueConstraint,
    false,
    text,
)

from orchestrator.accounts.model import DEFAULT_PROJECT
from workers.contract.messages import TIMED_BUCKETS, Bucket

METADATA = MetaData(
    naming_convention={
        "ix": "ix_%(table_name)s_%(column_0_N_name)s",
        "uq": "uq_%(table_name)s_%(column_0_N_name)s",
        "fk": "fk_%(table_name)s_%(column_0_N_name)s",
        "pk": "pk_%(table_name)s",
    }
)

# SQLite assigns row ids only if the key's type is exactly INTEGER.
_ROW_NUMBER = BigInteger().with_variant(Integer, "sqlite")


def _text(name: str, *, null: bool = False) -> Column[Any]:
    return Column(name, Text, nullable=null)


def _json(name: str) -> Column[Any]:
    return Column(name, Text, nullable=False, info={"json": True})


def _instant(name: str, *, null: bool = False) -> Column[Any]:
    return Column(name, Double, nullable=null)


def _number(name: str, *, null: bool = False) -> Column[Any]:
    return Column(name, BigInteger, nullable=null)


def _double(name: str, *, null: bool = False) -> Column[Any]:
    return Column(name, Double, nullable=null)


def _job_id(*, primary_key: bool = False) -> Column[Any]:
    return Column(
        "job_id",
        Text,
        ForeignKey("jobs.id", ondelete="CASCADE"),
        primary_key=primary_key,
        nullable=False,
    )


def _project() -> Column[Any]:
    return Column("project", Text, nullable=False, server_default=DEFAULT_PROJECT)


def _json_with_default(name: str, default: str) -> Column[Any]:
    """Return a JSON column whose ``default`` is JSON text."""
    return Column(name, Text, nullable=False, server_default=default, info={"json": True})


def _row_id() -> Column[Any]:
    return Column("id", _ROW_NUMBER, primary_key=True, autoincrement=True)


# A job's fields have their own column only if SQL needs them. This document has all the others.
STATUS = "status"

JOBS = Table(
    "jobs",
    METADATA,
    Column("id", Text, primary_key=True),
    _text("name"),
    _json("spec"),
    _text("state"),
    _text("reason"),
    _text("message"),
    _instant("created_at"),
    _number("version"),
    _json_with_default("stop", "null"),
    _text("suspended_by", null=True),
    _number("attempt"),
    _number("best_step", null=True),
    _number("checkpoint_step", null=True),
    _instant("unreachable_since", null=True),
    _instant("ended_at", null=True),
    _instant("resumed_at", null=True),
    _text("parent", null=True),
    _json("origin"),
    _instant("deleting_at", null=True),
    _project(),
    Column("user", Text, nullable=False, server_default="admin"),
    _json_with_default("cost_limit", "null"),
    _json_with_default(STATUS, "{}"),
    Index(None, "project", "state"),
    Index(None, "user", "state"),
    Index(None, "parent"),
    # With the name, a search reads only the index.
    Index(None, "state", "created_at", "id", "name"),
    Index(None, "ended_at", "id"),
    Index(None, "name"),
    Index(None, "created_at", "id"),
)


# What each job needs: see ``DataReference``.
REFERENCES = Table(
    "data_references",
    METADATA,
    _job_id(primary_key=True),
    Column("kind", Text, primary_key=True),
    Column("source", Text, primary_key=True),
    Column("checkpoint", Text, primary_key=True),
    Index(None, "source"),
)


# Not in ``jobs``, because every reconciler pass reads that table. Secrets are needed only when a
# job is placed.
SECRETS = Table("secrets", METADATA, _job_id(primary_key=True), _text("sealed"))

LABELS = Table(
    "labels",
    METADATA,
    _job_id(primary_key=True),
    Column("key", Text, primary_key=True),
    _text("value"),
    Index(None, "key", "value"),
)

ATTEMPTS = Table(
    "attempts",
    METADATA,
    _job_id(primary_key=True),
    Column("number", BigInteger, primary_key=True, autoincrement=False),
    _text("state"),
    _json("nodes"),
    _number("nodes_added"),
    _double("cpus_per_node"),
    _number("gpus_per_node"),
    _double("memory_gb"),
    _instant("created_at"),
    _number("first_generation"),
    _number("generation"),
    _number("report_version"),
    _number("events_seen"),
    _instant("checkpoints_seen", null=True),
    _instant("checks_seen", null=True),
    _number("prior_best_step", null=True),
    _json("ranks"),
    _json("meter"),
    _json_with_default("intake", "{}"),
    _json_with_default("reserves", "[]"),
    _text("outcome", null=True),
    _text("reason"),
    _text("message"),
    _instant("started_at", null=True),
    _instant("ended_at", null=True),
    Index(None, "state"),
)

EVENTS = Table(
    "events",
    METADATA,
    _row_id(),
    _job_id(),
    _instant("at"),
    _text("reason"),
    _text("message"),
    _text("source"),
    _number("source_seq", null=True),
    _number("attempt", null=True),
    _number("generation", null=True),
    _number("rank", null=True),
    UniqueConstraint("job_id", "source", "source_seq"),
    Index(None, "job_id", "id"),
    Index(None, "reason", "job_id"),  # for warnings
    sqlite_autoincrement=True,
)

INCIDENTS = Table(
    "incidents",
    METADATA,
    _row_id(),
    _job_id(),
    _number("attempt"),
    _number("generation"),
    _instant("at"),
    _text("cause"),
    _text("kind"),
    _text("evidence"),
    _text("action"),
    _text("action_reason"),
    _text("hint"),
    _number("blamed_rank", null=True),
    _text("blamed_node", null=True),
    _text("blamed_node_name", null=True),
    _number("exit_code", null=True),
    _number("signal", null=True),
    _text("excerpt"),
    _json("stacks"),
    _text("drill", null=True),
    _number("last_step", null=True),
    _number("resumed_step", null=True),
    _number("lost_steps", null=True),
    _text("restored_from"),
    _json("phases_ms"),
    _double("recovery_seconds", null=True),
    _instant("recovered_at", null=True),
    _number("number"),
    Column("verification", Text, nullable=True, server_default="unverified"),
    Column(
        "verification_detail",
        Text,
        nullable=False,
        server_default="An earlier release of KeepStep recorded this incident",
    ),
    Column("at_least", Boolean, nullable=False, server_default=false()),
    UniqueConstraint("job_id", "attempt", "generation", "number"),
    sqlite_autoincrement=True,
)

CHECKPOINTS = Table(
    "checkpoints",
    METADATA,
    _row_id(),
    _job_id(),
    _number("attempt"),
    _number("generation"),
    _number("step"),
    _text("url"),
    _number("bytes"),
    _number("files"),
    _number("world_size"),
    _instant("committed_at"),
    _double("write_seconds"),
    _instant("verified_at", null=True),
    _text("problem", null=True),
    _instant("pinned_at", null=True),
    Column("finite", Boolean, nullable=False),
    Column("ruined", Boolean, nullable=False),
    UniqueConstraint("url"),
    Index(None, "job_id", "id"),
    sqlite_autoincrement=True,
)

# What each job's folder held when it was last measured.
FOLDER_SIZES = Table(
    "folder_sizes",
    METADATA,
    _job_id(primary_key=True),
    _number("checkpoint_bytes"),
    _number("other_bytes"),
    _instant("measured_at"),
)

NODES = Table(
    "nodes",
    METADATA,
    Column("name", Text, primary_key=True),
    _instant("seen_since"),
    _number("version"),
    _text("desired"),  # keeps a cordon if the record is damaged
    # The newest sample; it is not part of the record and does not change the version.
    _text("usage", null=True),
    _json_with_default("record", "null"),
)


# Each node and each job has a fixed number of slots, so a new sample overwrites an old one.
GPU_SAMPLES = Table(
    "gpu_samples",
    METADATA,
    Column("node", Text, ForeignKey("nodes.name", ondelete="CASCADE")),  # null for a job's sample
    Column("job_id", Text, ForeignKey("jobs.id", ondelete="CASCADE")),  # null for a node's sample
    _number("slot"),
    _json("sample"),
    UniqueConstraint("node", "slot"),
    UniqueConstraint("job_id", "slot"),
)


NODE_EVENTS = Table(
    "node_events",
    METADATA,
    _row_id(),
    _text("node", null=True),
    _instant("at"),
    _text("reason"),
    _text("message"),
    _text("actor"),
    Index(None, "node", "id"),
    Index(None, "at"),
    sqlite_autoincrement=True,
)


TARGETS = Table(
    "targets",
    METADATA,
    _row_id(),
    _text("name"),
    _text("project"),
    _json("events"),
    _text("service"),
    _text("sealed", null=True),
    _instant("created_at"),
    _json("health"),
    _text("user", null=True),
    UniqueConstraint("name"),
    sqlite_autoincrement=True,
)

# The notifications that each target has not received yet.
OUTBOX = Table(
    "outbox",
    METADATA,
    _row_id(),
    Column("target_id", BigInteger, ForeignKey("targets.id", ondelete="CASCADE"), nullable=False),
    _instant("at"),
    *map(_text, ("event", "text")),
    *(_text(name, null=True) for name in ("node", "job_id", "project")),
    Index(None, "target_id", "id"),
    sqlite_autoincrement=True,
)


# The ledger. It has a column of seconds for each bucket, so that the database can sum them up.
PERIODS = Table(
    "periods",
    METADATA,
    Column("job_id", Text, primary_key=True),
    Column("attempt", BigInteger, primary_key=True),
    Column("number", BigInteger, primary_key=True),
    _text("name"),
    _instant("start"),
    _instant("day"),  # midnight in UTC
    _json("shares"),
    _double("steps"),
    *(_double(bucket.value) for bucket in TIMED_BUCKETS if bucket is not Bucket.PREPARING),
    Column("preparing", Double, nullable=False, server_default=text("0")),
    _text("user", null=True),
    _json_with_default("labels", "{}"),
    _project(),
    Index(None, "start"),
)

# GPU seconds of the cluster in one hour, on the nodes with these labels. See ``GpuSeconds``.
CAPACITY = Table(
    "capacity",
    METADATA,
    Column("start", Double, primary_key=True),
    Column("labels", Text, primary_key=True),
    _instant("day"),  # midnight in UTC
    *map(_double, ("gpus", "idle", "cordoned", "watched")),
)


# The key is inserted before its job, in the same transaction. Its primary key lets only one of
# several identical requests make a job.
IDEMPOTENCY_KEYS = Table(
    "idempotency_keys",
    METADATA,
    Column("key", Text, primary_key=True),
    _text("body_hash"),
    Column(
        "job_id",
        Text,
        ForeignKey("jobs.id", ondelete="CASCADE", deferrable=True, initially="DEFERRED"),
        nullable=False,
    ),
    _instant("created_at"),
    Index(None, "job_id"),
)

META = Table("meta", METADATA, Column("key", Text, primary_key=True), _text("value"))

USED_TICKETS = Table(
    "used_tickets", METADATA, Column("id", Text, primary_key=True), _instant("used_at")
)

PROJECTS = Table(
    "projects",
    METADATA,
    Column("name", Text, primary_key=True),
    _json("quota"),
    _number("limit", null=True),
    _double("weight"),
    _json("paths"),
    _text("unix_user", null=True),
    _json_with_default("cost_limit", "null"),
    _number("uid", null=True),
    _json_with_default("defaults", "{}"),
    _json_with_default("sealed_secrets", "{}"),
)

USERS = Table(
    "users",
    METADATA,
    Column("name", Text, primary_key=True),
    _text("role"),
    _json("projects"),
    _instant("created_at"),
)

TOKENS = Table(
    "tokens",
    METADATA,
    Column("id", Text, primary_key=True),
    Column("user", Text, ForeignKey("users.name", ondelete="CASCADE"), nullable=False),
    _text("name"),
    _text("sha256"),
    _instant("created_at"),
    _instant("expires_at"),
    _instant("last_used_at", null=True),
    UniqueConstraint("sha256"),
)

# Who may use a bundle, or an upload of release 0.3.
OWNERS = Table(
    "owners",
    METADATA,
    Column("item", Text, primary_key=True),
    Column("owner", Text, primary_key=True),
)


AUDIT = Table(
    "audit",
    METADATA,
    _row_id(),
    _instant("at"),
    *map(_text, ("user", "action", "target", "project", "reason", "detail", "address", "token")),
    _number("status", null=True),
    *(Index(None, column, "id") for column in ("user", "action", "target")),
    sqlite_autoincrement=True,
)
