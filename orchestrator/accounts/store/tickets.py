"""Remembers used tickets: opened login links, sent drill forms, and
sessions that signed out.
"""

from __future__ import annotations

from sqlalchemy import Engine, delete, select

from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.statements import insert_new
from orchestrator.database.tables import USED_TICKETS

KEEP_S = 8 * 24 * 3600  # a day longer than a session is valid, because the clocks of servers differ


def use_ticket(engine: Engine, ticket_id: str, now: float) -> bool:
    """Mark a ticket as used. Return False if it was used before."""
    with write_transaction(engine) as connection:
        connection.execute(delete(USED_TICKETS).where(USED_TICKETS.c.used_at < now - KEEP_S))
        return insert_new(connection, USED_TICKETS, [{"id": ticket_id, "used_at": now}], ["id"])


def is_ticket_used(engine: Engine, ticket_id: str) -> bool:
    """Return whether a ticket was used."""
    with read_transaction(engine) as connection:
        return (
            connection.scalar(select(USED_TICKETS.c.id).where(USED_TICKETS.c.id == ticket_id))
            is not None
        )
