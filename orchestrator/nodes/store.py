"""Nodes, and the GPU use of nodes and jobs over time, in SQL.

Every public method is one transaction. ``gpu_use.history_slot`` bounds the rows of each history.
A job's metric history cannot hold GPU use: it is ordered by step, and a GPU also idles without
steps.
"""

import json
import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

from pydantic import TypeAdapter
from sqlalchemy import Connection, Engine, Row, bindparam, delete, func, insert, select, update

from orchestrator.accounts.store import add_entries
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.leases import guard_lease
from orchestrator.database.rows import (
    decode_readable_rows,
    encode_json,
    encode_row,
    escape_for_text_column,
)
from orchestrator.database.statements import insert_new, upsert
from orchestrator.database.tables import (
    ATTEMPTS,
    GPU_SAMPLES,
    INCIDENTS,
    META,
    NODE_EVENTS,
    NODES,
)
from orchestrator.errors import VersionConflictError
from orchestrator.jobs.model.states import AttemptState
from orchestrator.nodes.model.node import DesiredNodeState, Node, NodeState
from orchestrator.nodes.model.records import (
    DAY,
    EVENT_OF,
    KEEPSTEP,
    ClusterAlarms,
    NodeCordon,
    NodeEventRecord,
    NodeReason,
    NodeRecord,
)
from orchestrator.nodes.rules.gpu_use import GpuSample, history_slot, sample_gpus
from orchestrator.nodes.rules.plan import NodePlan
from orchestrator.notifications.rules import (
    audit_automatic_cordons,
    build_node_notifications,
)
from orchestrator.notifications.store import add_notifications
from workers.contract.health import GpuUsage, Usage
from workers.contract.messages import Incident

_log = logging.getLogger(__name__)

OwnerColumn = Literal["node", "job_id"]
_SAMPLE = TypeAdapter(GpuSample)


def forget_all_nodes(engine: Engine) -> None:
    with write_transaction(engine) as connection:
        connection.execute(delete(NODES))


def add_samples(connection: Connection, usage: Mapping[str, Usage], at: float) -> None:
    """Add a sample for each node that has GPUs, and for each job on them.

    ``usage``: by node name. ``at``: Unix seconds.
    """
    by_node = {name: {name: sample.gpus} for name, sample in usage.items() if sample.gpus}
    by_job: dict[str, dict[str, list[GpuUsage]]] = defaultdict(lambda: defaultdict(list))
    for name, sample in usage.items():
        for gpu in sample.gpus:
            if gpu.job_id is not None:
                by_job[gpu.job_id][name].append(gpu)
    _write_samples(connection, "node", by_node, at)
    _write_samples(connection, "job_id", by_job, at)


def read_samples(connection: Connection, column: OwnerColumn, owner: str) -> list[GpuSample]:
    """Return the samples of one node or job, oldest first."""
    texts = connection.scalars(select(GPU_SAMPLES.c.sample).where(GPU_SAMPLES.c[column] == owner))
    return sorted(map(_SAMPLE.validate_json, texts), key=lambda sample: sample.at)


def _write_samples(
    connection: Connection,
    column: OwnerColumn,
    by_owner: Mapping[str, Mapping[str, Sequence[GpuUsage]]],
    at: float,
) -> None:
    """Save one sample for each node or job in ``by_owner``, which has its GPUs by node name.

    ``history_slot`` maps the time to one of a fixed number of rows, so a new sample overwrites an
    old one and the table needs no pruning.
    """
    slot = history_slot(at)
    samples = {
        owner: _SAMPLE.dump_json(sample_gpus(gpus, at)).decode() for owner, gpus in by_owner.items()
    }
    upsert(
        connection,
        GPU_SAMPLES,
        [{column: owner, "slot": slot, "sample": text} for owner, text in samples.items()],
        (column, "slot"),
    )


HISTORY_S = 90 * DAY
_RECORD = TypeAdapter(NodeRecord)
_USAGE = TypeAdapter(Usage)

# These run in every reconciler pass, and building a statement takes longer than running it.
_VERSIONS = select(NODES.c.name, NODES.c.version, NODES.c.seen_since)
_IS_OPEN = ATTEMPTS.c.state.in_(
    [state.value for state in AttemptState if state is not AttemptState.ENDED]
)
# One text, because SQLite gives up the interpreter lock for each row.
_PLACES = select(
    func.aggregate_strings('["' + ATTEMPTS.c.job_id + '",' + ATTEMPTS.c.nodes + "]", ",")
).where(_IS_OPEN)
_ALARMS = select(META).where(META.c.key.in_(list(vars(ClusterAlarms()))))
_BLAMING_INCIDENTS = (
    select(INCIDENTS)
    .where(
        INCIDENTS.c.id > bindparam("after"),
        INCIDENTS.c.at > bindparam("since"),
        INCIDENTS.c.blamed_node.is_not(None),
    )
    .order_by(INCIDENTS.c.id)
)
_UPDATE = update(NODES).where(
    NODES.c.name == bindparam("node"), NODES.c.version == bindparam("read")
)


class SqlNodes:
    """Stores nodes and their history. Thread-safe."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        # Records change rarely and are read often, so cache them by (name, version, seen_since).
        self._parsed: dict[tuple[object, ...], NodeRecord] = {}

    def records(self) -> dict[str, NodeRecord]:
        """Return all nodes by name. Only rows that have changed are fetched and parsed again."""
        cached = self._parsed
        with read_transaction(self._engine) as connection:
            keys = [tuple(row) for row in connection.execute(_VERSIONS).all()]
            parsed = {key: cached[key] for key in keys if key in cached}
            if changed_names := [key[0] for key in keys if key not in cached]:
                for row in connection.execute(select(NODES).where(NODES.c.name.in_(changed_names))):
                    parsed[row.name, row.version, row.seen_since] = _decode_record(row)
        self._parsed = parsed
        return {record.name: record for record in parsed.values()}

    def alarms(self) -> ClusterAlarms:
        with read_transaction(self._engine) as connection:
            return ClusterAlarms(
                **{key: json.loads(text) for key, text in connection.execute(_ALARMS)}
            )

    def blaming(self, after: int, since: float) -> list[tuple[int, Incident]]:
        """Return the incidents that blame a node, with their ids, oldest first.

        Only those after the id ``after`` and after the Unix time ``since`` count.
        """
        with read_transaction(self._engine) as connection:
            rows = connection.execute(_BLAMING_INCIDENTS, {"after": after, "since": since}).all()
        return [
            (row.id, incident)
            for row in rows
            for incident in decode_readable_rows(Incident, INCIDENTS, [row])
        ]

    def jobs(self) -> dict[str, list[str]]:
        """Return the ids of the jobs that hold each node, by its Ray id."""
        with read_transaction(self._engine) as connection:
            # One text of JSON arrays with commas between them: [job id, the attempt's nodes].
            pairs = connection.execute(_PLACES).scalar() or ""
        jobs: dict[str, list[str]] = {}
        for job_id, places in sorted(json.loads(f"[{pairs}]"), key=lambda pair: pair[0]):
            for place in places:
                jobs.setdefault(place["node_id"], []).append(job_id)
        return jobs

    def history(self, name: str | None, limit: int) -> list[NodeEventRecord]:
        """Return the newest events of a node, or (None) of the cluster, oldest first."""
        query = (
            select(NODE_EVENTS)
            .where(NODE_EVENTS.c.node == escape_for_text_column(name))
            .order_by(NODE_EVENTS.c.id.desc())
            .limit(limit)
        )
        with read_transaction(self._engine) as connection:
            return [
                NodeEventRecord(row.node, row.at, row.reason, row.message, row.actor)
                for row in reversed(connection.execute(query).all())
            ]

    def list_faults(self, since: float) -> list[NodeEventRecord]:
        """Return the events with which nodes were lost or taken out by KeepStep, oldest first."""
        query = select(NODE_EVENTS).where(
            NODE_EVENTS.c.at > since,
            NODE_EVENTS.c.actor == KEEPSTEP,
            NODE_EVENTS.c.reason.in_([NodeReason.LOST, *EVENT_OF.values()]),
        )
        with read_transaction(self._engine) as connection:
            rows = connection.execute(query.order_by(NODE_EVENTS.c.at)).all()
        return [NodeEventRecord(row.node, row.at, row.reason, row.message) for row in rows]

    def usage(self, names: Sequence[str]) -> dict[str, Usage]:
        query = select(NODES.c.name, NODES.c.usage).where(
            NODES.c.name.in_(names), NODES.c.usage.is_not(None)
        )
        with read_transaction(self._engine) as connection:
            return {name: _USAGE.validate_json(text) for name, text in connection.execute(query)}

    def save_usage(self, usage: Mapping[str, Usage], fence: int, at: float) -> None:
        """Save each node's newest usage, by node name, and add it to the history of GPU samples.

        ``fence``: the number of the server's lease. ``at``: Unix time. Raises LeaseLost.
        """
        rows = [
            {"node": name, "usage": _USAGE.dump_json(sample).decode()}
            for name, sample in usage.items()
        ]
        with write_transaction(self._engine) as connection:
            guard_lease(connection, fence)
            connection.execute(update(NODES).where(NODES.c.name == bindparam("node")), rows)
            add_samples(connection, usage, at)

    def gpu_history(self, name: str) -> list[GpuSample]:
        with read_transaction(self._engine) as connection:
            return read_samples(connection, "node", name)

    def save(self, plan: NodePlan, fence: int | None) -> None:
        """Save a plan's records, alarms and events. Raises VersionConflictError, LeaseLost.

        ``fence`` is the number of the server's lease. It is None for a person's request, which
        needs no lease.
        """
        with write_transaction(self._engine) as connection:
            if fence is not None:
                guard_lease(connection, fence)
            for change in plan.changes:
                _write_record(connection, change.record)
            for record in plan.forget:
                connection.execute(
                    delete(NODES).where(
                        NODES.c.name == record.name, NODES.c.version == record.version
                    )
                )
            upsert(
                connection,
                META,
                [{"key": key, "value": json.dumps(at)} for key, at in plan.alarms.items()],
                ("key",),
            )
            _add_events(connection, plan.all_events)
            add_notifications(connection, build_node_notifications(plan))


def _add_events(connection: Connection, events: Sequence[NodeEventRecord]) -> None:
    """Insert events with their audit entries, and drop the expired history."""
    if not events:
        return
    connection.execute(insert(NODE_EVENTS), [encode_row(NODE_EVENTS, event) for event in events])
    connection.execute(delete(NODE_EVENTS).where(NODE_EVENTS.c.at < events[0].at - HISTORY_S))
    add_entries(connection, audit_automatic_cordons(events))


def _write_record(connection: Connection, record: NodeRecord) -> None:
    """Save a record with its next version. Raises VersionConflictError if its row has changed."""
    columns = {
        "name": escape_for_text_column(record.name),
        "version": record.version + 1,
        "seen_since": record.seen_since,
        "desired": record.desired.value,
        "record": encode_json(record),
    }
    if record.version:
        parameters = columns | {"node": record.name, "read": record.version}
        written = connection.execute(_UPDATE, parameters).rowcount == 1
    else:  # it was never saved
        written = insert_new(connection, NODES, [columns], ("name",))
    if not written:
        raise VersionConflictError(f"node {record.name} has changed since version {record.version}")


def _decode_record(row: Row[Any]) -> NodeRecord:
    """Return the record in a row. If that is damaged, return a blank one that keeps any cordon."""
    try:
        return replace(_RECORD.validate_json(row.record), version=row.version)
    except ValueError:
        _log.exception("the record of node %s cannot be read; KeepStep starts a new one", row.name)
    cordon = None
    if row.desired != DesiredNodeState.SCHEDULABLE:
        reason = "the record with the reason was damaged"
        cordon = NodeCordon(DesiredNodeState(row.desired), "unknown", reason, row.seen_since)
    # It has no id, address or capacity until the next pass observes the node again.
    blank_node = Node("", row.name, "", NodeState.UNREACHABLE, 0, 0, 0, 0, 0, 0)
    return NodeRecord(row.name, blank_node, row.seen_since, row.version, manual=cordon)
