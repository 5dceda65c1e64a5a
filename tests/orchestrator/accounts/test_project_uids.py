"""A uid belongs to one project, for good."""

from concurrent.futures import ThreadPoolExecutor

from orchestrator.jobs.store.sql_store import SqlStore

UIDS = range(5000, 5003)


def test_uids_are_unique_stable_and_never_reused(store: SqlStore) -> None:
    with ThreadPoolExecutor(6) as pool:
        given = list(pool.map(lambda name: store.projects.assign_uid(name, UIDS), "abcabc"))
    assert given[:3] == given[3:]
    assert set(given) == set(UIDS)
    assert store.projects.assign_uid("a", range(7000, 8000)) == given[0]
    store.projects.remove("a")
    assert store.projects.assign_uid("a", UIDS) is None
