"""A login link works once on all servers together."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from orchestrator.adapters.db.login_links import KEEP_S
from orchestrator.adapters.db.store import SqlStore


def test_one_server_wins_and_old_links_are_forgotten(open_store: Callable[[], SqlStore]) -> None:
    stores = [open_store() for _ in range(4)]
    with ThreadPoolExecutor(len(stores)) as pool:
        assert sum(pool.map(lambda store: store.use_login_link("link", 0.0), stores)) == 1
    assert not stores[0].use_login_link("link", KEEP_S)
    assert stores[0].use_login_link("link", KEEP_S + 1)
