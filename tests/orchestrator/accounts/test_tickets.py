"""A ticket works once on all servers together."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from orchestrator.accounts.store import KEEP_TICKETS_S
from orchestrator.jobs.store.sql_store import SqlStore


def test_one_server_wins_and_old_tickets_are_forgotten(open_store: Callable[[], SqlStore]) -> None:
    stores = [open_store() for _ in range(4)]
    with ThreadPoolExecutor(len(stores)) as pool:
        assert sum(pool.map(lambda store: store.accounts.use_ticket("link", 0.0), stores)) == 1
    assert [stores[1].accounts.is_ticket_used(name) for name in ("link", "other")] == [True, False]
    assert not stores[0].accounts.use_ticket("link", KEEP_TICKETS_S)
    assert stores[0].accounts.use_ticket("link", KEEP_TICKETS_S + 1)
