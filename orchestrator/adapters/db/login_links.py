"""Remembers which login links were used, so that each works once on all servers together."""

from __future__ import annotations

from sqlalchemy import Engine, delete

from orchestrator.adapters.db.engine import writing
from orchestrator.adapters.db.statements import insert_new
from orchestrator.adapters.db.tables import USED_LOGIN_LINKS

KEEP_S = 24 * 3600  # far longer than a link is valid, because the clocks of servers differ


def use(engine: Engine, link_id: str, now: float) -> bool:
    """Mark a link as used. Return False if it was used before."""
    with writing(engine) as connection:
        connection.execute(delete(USED_LOGIN_LINKS).where(USED_LOGIN_LINKS.c.used_at < now - KEEP_S))
        return insert_new(connection, USED_LOGIN_LINKS, [{"id": link_id, "used_at": now}], ["id"])
