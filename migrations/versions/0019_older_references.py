"""Record which data the jobs of releases 0.1 and 0.2 need, so that no deletion takes it from them."""

import json
import posixpath
import re
from collections.abc import Iterator
from typing import Any

import sqlalchemy as sa
from alembic import op

revision = "0019"
down_revision = "0018"

REFERENCES = sa.table("data_references", *map(sa.column, ("job_id", "kind", "source", "checkpoint")))
IN_BUNDLE = re.compile(r"/bundles/([0-9a-f]{64})\.zip")
IN_JOB = re.compile(r"/(job-[a-z2-7]{12})(?=/|$)")
IN_CHECKPOINT = re.compile(r"/checkpoints/(step-\d{12}\.a\d+\.g\d+)")


def upgrade() -> None:
    connection = op.get_bind()
    query = "SELECT id, spec, origin FROM jobs WHERE NOT EXISTS (SELECT 1 FROM data_references WHERE job_id = jobs.id)"
    for job_id, spec, origin in connection.execute(sa.text(query)).all():
        try:
            references = set(_list_references(json.loads(spec), json.loads(origin)))
        except ValueError, LookupError, TypeError, AttributeError:  # a damaged job must not stop the upgrade
            continue
        for reference in references:
            connection.execute(sa.insert(REFERENCES).values((job_id, *reference)))


def _list_references(spec: dict[str, Any], origin: dict[str, Any] | None) -> Iterator[tuple[str, str, str]]:
    """Yield (kind, source, checkpoint)."""
    if spec.get("bundle"):
        yield "bundle", spec["bundle"], ""
    if origin and origin.get("job_id"):
        yield "start_from", origin["job_id"], posixpath.basename(origin["url"])
    elif origin:
        yield from _read_path("start_from", origin["url"])
    yield from _read_path("checkpoint.storage", spec.get("checkpoint", {}).get("storage") or "")
    for source in spec.get("inputs", {}).values():
        if isinstance(source, dict):
            yield "inputs", source["job"], ""
        else:
            yield from _read_path("inputs", source)


def _read_path(kind: str, path: str) -> Iterator[tuple[str, str, str]]:
    """Go by the path's text, because a storage that hangs must not hold up the upgrade."""
    for bundle in IN_BUNDLE.findall(path):
        yield "bundle", bundle, ""
    for job in IN_JOB.finditer(path):
        rest = path[job.end() :].rstrip("/")
        checkpoint = IN_CHECKPOINT.match(rest)
        if kind == "inputs" and rest in ("", "/checkpoints"):
            yield kind, job[1], "*"
        else:
            yield kind, job[1], checkpoint[1] if checkpoint else ""
