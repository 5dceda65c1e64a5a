"""Both databases count a user's jobs correctly, also for concurrent requests."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Barrier

from sqlalchemy import Engine, insert

from orchestrator.accounts.rules import UserLimits
from orchestrator.database.engine import write_transaction
from orchestrator.database.tables import USERS
from orchestrator.errors import RefusedError
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import new_job, submitted


def test_concurrent_submits_cannot_pass_the_limit(store: SqlStore, engine: Engine) -> None:
    with write_transaction(engine) as connection:
        connection.execute(insert(USERS).values(name="ann", role="submitter", projects="[]", created_at=0))
    together = Barrier(6)

    def submit(number: int) -> str:
        job = replace(new_job(number), user="ann")
        together.wait()
        try:
            store.add_job(job, submitted(job), None, "h", limits=UserLimits(waiting_jobs=2))
        except RefusedError as error:
            return error.code
        return "added"

    with ThreadPoolExecutor(6) as pool:
        assert sorted(pool.map(submit, range(6))) == ["added"] * 2 + ["too_many_jobs"] * 4
