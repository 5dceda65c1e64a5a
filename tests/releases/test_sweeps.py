"""The sweeps and studies of 0.3 become labeled jobs, in SQLite and in PostgreSQL.

Release 0.3 wrote ``sweeps.db`` with its own store and loops, on a simulated node. It has these sweeps:

- done: has succeeded. The job has-read has used its best member's output, and will-read is suspended before that.
- running: has started 2 of 5 members, with a max_cost of 5000. The job follows waits for its end.
- paused: an operator has suspended it.
- halving: member 1 has been promoted, and the other two wait at their rung.

The study lm-preflight has ended, and big-preflight runs its first trial.
"""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa
from alembic import command

from orchestrator import maintenance
from orchestrator.costs.model import CostLimit
from orchestrator.costs.rules.prices import Price
from orchestrator.costs.service import CostService
from orchestrator.database.engine import open_engine
from orchestrator.database.schema import _build_alembic_config, upgrade_schema
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.rules.lifecycle.inactive_jobs import decide_chained_job
from orchestrator.jobs.spec.environment import JobOutput
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.settings import ServerSettings
from tests.api.conftest import NoCluster, serving
from tests.orchestrator.database.postgres import postgres  # noqa: F401, a fixture for here too
from tests.releases.upgrades import upgrade_with
from tests.simulation.clock import SimClock

pytestmark = pytest.mark.slow
RECORDED = Path(__file__).parent / "0.3/sweeps.db"


@pytest.fixture(scope="module", params=["sqlite", "postgresql"])
def store(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlStore]:
    path = shutil.copyfile(RECORDED, tmp_path_factory.mktemp("sweeps") / "keepstep.db")
    engine = open_engine(f"sqlite:///{path}")
    if request.param == "postgresql":
        engine = open_engine(request.getfixturevalue("postgres").new_database())
        copy_jobs(path, engine)
    upgrade_schema(engine)
    yield SqlStore(engine)
    engine.dispose()


def copy_jobs(path: Path, engine: sa.Engine) -> None:
    """Create the tables of 0.3, and fill those that the migration of sweeps reads."""
    with closing(sqlite3.connect(path)) as source, engine.begin() as target:
        command.upgrade(_build_alembic_config(target), "0017")
        source.row_factory = sqlite3.Row
        for name in ("jobs", "attempts", "labels", "members", "reports", "periods", "data_references"):
            table = sa.Table(name, sa.MetaData(), autoload_with=target)
            target.execute(table.insert(), [dict(row) for row in source.execute(f"SELECT * FROM {name}")])


def find(store: SqlStore, name: str) -> Job:
    job = store.job(name)
    assert job is not None
    return job


def test_all_jobs_stay_readable(store: SqlStore) -> None:
    assert len(store.jobs(None, {}, 100, None)[0]) == 21


@pytest.mark.parametrize(
    ("labels", "names"), [({"sweep": "done", "team": "vision"}, ["done-0", "done-1"]), ({"study": "lm-preflight"}, ["lm-preflight-mixed"])]
)
def test_members_have_their_label(store: SqlStore, labels: dict[str, str], names: list[str]) -> None:
    jobs, _ = store.jobs(None, labels, 100, None)
    assert {job.name: job.spec.labels for job in jobs} == dict.fromkeys(names, labels)


def test_each_label_costs_what_its_sweep_did(store: SqlStore) -> None:
    groups = CostService(store, SimClock(), [Price(cpu_hour=3600)]).usage("label:sweep")[0]
    costs = {group.key: group.totals.cost() for group in groups}
    assert [costs[name] for name in ("done", "no-metric", "paused")] == pytest.approx([49, 28, 12])


def test_running_members_go_on_within_their_limits(store: SqlStore) -> None:
    job = find(store, "running-1")
    assert (job.state, job.stop) == ("RUNNING", None)
    assert job.spec.max_parallel is not None
    assert job.spec.max_parallel.jobs == 2
    assert job.cost_limit == CostLimit(1000)


def test_sweeps_of_one_name_get_different_labels(tmp_path: Path) -> None:
    change = "UPDATE jobs SET name = 'halving' WHERE name = 'running'"
    query = "SELECT DISTINCT value FROM labels WHERE key = 'sweep' AND value LIKE 'halving%' ORDER BY value"
    assert upgrade_with(tmp_path, change, query, "0.3/sweeps.db") == ["halving", "halving.2"]


def test_members_keep_the_data_that_their_sweep_named_by_path(tmp_path: Path) -> None:
    change = """INSERT INTO data_references (job_id, kind, source, checkpoint)
        SELECT id, 'inputs', 'job-x', '' FROM jobs WHERE name = 'running' """
    query = "SELECT name FROM jobs JOIN data_references ON job_id = id WHERE source = 'job-x' ORDER BY name"
    assert upgrade_with(tmp_path, change, query, "0.3/sweeps.db") == ["running", "running-0", "running-1"]


def test_an_unfinished_sweep_names_the_jobs_that_were_never_created(store: SqlStore) -> None:
    job = find(store, "running")
    assert job.state == "CANCELLED"
    assert "jobs 2 to 4 were never created" in job.message


@pytest.mark.parametrize(
    ("name", "cause"), [("paused-0", "suspend"), ("halving-0", "suspend"), ("halving-1", "suspend"), ("big-preflight-mixed", "cancel")]
)
def test_no_member_runs_further_than_it_was_meant_to(store: SqlStore, name: str, cause: str | None) -> None:
    assert find(store, name).stop_cause == cause


def test_an_operators_suspension_stays(store: SqlStore) -> None:
    assert find(store, "paused-0").suspended_by == "olga"


@pytest.mark.parametrize("name", ["has-read", "will-read"])
def test_an_input_from_a_sweep_names_its_best_member(store: SqlStore, name: str) -> None:
    assert find(store, name).spec.inputs["model"] == JobOutput(job=find(store, "done-1").id, output="model")


def test_the_best_member_stays_for_the_job_that_will_read_it(store: SqlStore) -> None:
    assert [dependent.id for dependent in store.begin_delete(find(store, "done-1").id, 0.0)] == [find(store, "will-read").id]


def test_a_job_that_waited_for_an_unfinished_sweep_does_not_start(store: SqlStore) -> None:
    job = find(store, "follows")
    assert decide_chained_job(job, store.find_awaited_jobs([job]), 0.0).job.reason == "Cancelled"


def test_the_page_of_each_job_opens(tmp_path: Path) -> None:
    (old := tmp_path / "old").mkdir()
    with closing(sqlite3.connect(shutil.copyfile(RECORDED, old / "keepstep.db"))) as database:
        database.executescript("UPDATE leases SET cluster = 'none'")  # the one of ``serving``
    maintenance.upgrade_database(ServerSettings(state_dir=old))
    with serving(tmp_path, old / "keepstep.db", NoCluster()) as server:
        paths = ["/jobs", *(f"/jobs/{job['id']}" for job in server.http.get("/api/v1/jobs").json()["items"])]
        assert [server.http.get(path).status_code for path in paths] == [200] * 22
