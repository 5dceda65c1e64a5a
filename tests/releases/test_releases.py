"""This version opens what each release left on disk, and gives the same answers. tests/cluster/server/test_upgrade.py resumes a job."""

import importlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

import keepstep
from orchestrator import backups, maintenance
from orchestrator.database.schema import backup_file, copy_database
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.settings import ServerSettings
from orchestrator.storage.checks import require_home
from tests.api.conftest import TOKEN, NoCluster, Running, serving
from tests.orchestrator.database.postgres import PostgresServer, postgres  # noqa: F401, a fixture for here too
from tests.releases.record import KEY, MIGRATIONS, RELEASES, STATE, checksum
from workers.checkpoint import catalog

pytestmark = pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)
CLOCK_FIELDS = {"suspended_seconds", "used"}  # of answers; they change while a job waits, as its restarts leave the window of a budget
REMOVED_IN_0_4 = {"study", "ettr", "copy_holder", "copy_message", "verification_steps", "keep_gb"}  # the changelog names what replaces each
REMOVED_IN_0_4 |= {"estimated_start_at", "cost_stop", "left_out", "kind", "members", "member_of", "sweep"}
MIGRATION = importlib.import_module("migrations.versions.0018_release_0_4")
ADVICE = ("largest_waste.message", ".next_step", ".protection_cost")  # each release words these itself


def is_reworded(old: Any, new: Any, path: str) -> bool:
    if path.endswith(".reason"):
        return old in MIGRATION.MERGED_REASONS.get(new, "").split()
    is_built_from_fields = path.endswith(ADVICE) or ("incidents" in path and path.endswith(".message"))
    return is_built_from_fields and new != "<missing>"


def find_lost_values(old: Any, new: Any, path: str, removed: set[str]) -> Iterator[str]:
    """Yield the values of an old answer that the new one lacks or has changed. It may have more fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        if {"repeated_steps", "verification"} <= old.keys():  # these buckets of 0.3 are one now
            old = old | {"repeated_steps": old["repeated_steps"] + old["verification"]}
            del old["verification"]
        for key in old.keys() - CLOCK_FIELDS - removed:
            yield from find_lost_values(old[key], new.get(key, "<missing>"), f"{path}.{key}", removed)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from find_lost_values(*pair, f"{path}[{index}]", removed)
    elif is_reworded(old, new, path):
        return
    elif new != (pytest.approx(old) if isinstance(old, float) else old):  # sums differ between versions of Python
        yield f"{path}: {old!r} is now {new!r}"


@pytest.fixture
def server(release: Path, tmp_path: Path) -> Iterator[Running]:
    """A server that starts on the release's database and storage."""
    shutil.copytree(release / "storage", tmp_path / "storage")
    (old := tmp_path / "old").mkdir()
    shutil.copy(release / "backup.db", old / "keepstep.db")
    maintenance.upgrade_database(ServerSettings(state_dir=old))
    with serving(tmp_path, old / "keepstep.db", NoCluster()) as running:
        require_home(running.control.store, str(tmp_path / "storage"))
        yield running


def test_its_migrations_are_unchanged(release: Path) -> None:
    frozen = json.loads((release / "migrations.json").read_text())
    assert {name: checksum(MIGRATIONS / name) for name in frozen} == frozen, "databases have run these; add a new migration instead"


def describe_schema(settings: ServerSettings) -> dict[str, Any]:
    with maintenance.open_database(settings.database_url) as engine:
        inspector = sa.inspect(engine)
        readers = (inspector.get_columns, inspector.get_indexes, inspector.get_foreign_keys, inspector.get_unique_constraints)
        return {
            table: [inspector.get_pk_constraint(table), *(sorted(map(repr, read(table))) for read in readers)]
            for table in inspector.get_table_names()
        }


@pytest.mark.parametrize("kind", [pytest.param("sqlite", marks=pytest.mark.slow), pytest.param("postgresql", marks=pytest.mark.exhaustive)])
def test_its_database_gets_the_schema_of_a_new_one(release: Path, kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    if kind == "sqlite":
        old_url, new_url = f"sqlite:///{shutil.copy(release / 'backup.db', tmp_path)}", f"sqlite:///{tmp_path}/new.db"
    else:
        old_url, new_url = (request.getfixturevalue("postgres").new_database() for _ in range(2))
        with backup_file(release / "backup.db", "ro") as source, maintenance.open_database(old_url) as target:
            copy_database(source, target)
    old, new = (ServerSettings(state_dir=tmp_path, database_url=url) for url in (old_url, new_url))
    maintenance.upgrade_database(old)
    maintenance.upgrade_database(new)
    assert describe_schema(old) == describe_schema(new)


@pytest.mark.slow
def test_its_jobs_keep_their_code(release: Path, server: Running) -> None:
    assert server.control.store.references.list_needed_bundles() == {file.stem for file in release.glob("storage/bundles/*.zip")}


@pytest.mark.slow
def test_its_api_answers_keep_their_values(release: Path, server: Running) -> None:
    answers = json.loads((release / "answers.json").read_text().replace(str(STATE), str(server.state_dir)))
    removed = REMOVED_IN_0_4 if release.name < "0.4" else set()
    for path, old in answers.items():
        assert list(find_lost_values(old, server.http.get(f"/api/v1{path}").json(), path, removed)) == []


@pytest.mark.slow
def test_its_logs_checkpoints_and_pages_open(release: Path, server: Running) -> None:
    for name in ("finished", "suspended"):
        assert "from step 0\n" in server.http.get(f"/api/v1/jobs/{name}/logs", params={"rank": 0, "generation": 0}).text
        job = server.http.get(f"/api/v1/jobs/{name}").json()
        assert server.http.get(f"/jobs/{job['id']}").status_code == 200
        newest = catalog.list_checkpoints(job["folder"])[0]
        assert (newest.step, newest.problem, catalog.verify_checkpoint(newest.url)) == (job["step"], None, None)


@pytest.mark.slow
def test_its_checkpoints_load_and_export(release: Path, server: Running, tmp_path: Path) -> None:
    from safetensors.torch import load_file
    from torch import nn, optim

    network = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 4))
    for name in ("finished", "suspended"):
        done = keepstep.Client(server.address, token=TOKEN).export_checkpoint(name, tmp_path)
        network.load_state_dict(load_file(done["path"]))
        assert (network[1].num_batches_tracked, done["warnings"]) == (done["step"], [])
    for manifest in release.glob("storage/**/manifest.json"):
        checkpoint, optimizer = keepstep.load(manifest.parent), optim.AdamW(network.parameters())
        optimizer.load_state_dict(checkpoint.read("optimizer"))
        assert optimizer.state[network[0].bias]["step"] == checkpoint.step


@pytest.mark.slow
def test_its_backup_restores_into_postgresql(release: Path, postgres: PostgresServer, tmp_path: Path) -> None:  # noqa: F811
    shutil.copytree(release / "storage", tmp_path / "storage")
    settings = ServerSettings(state_dir=tmp_path, database_url=postgres.new_database())
    backups.restore_database(settings, release / "backup.db", force=False)
    assert (maintenance.find_database_drift(settings), maintenance.try_secrets(settings, [KEY])) == ([], 2)
    with maintenance.open_database(settings.database_url) as engine:
        assert [job.name for job in SqlStore(engine).open_jobs()[0]] == ["suspended"]


@pytest.mark.slow
def test_a_restore_takes_checkpoints_and_pins_from_storage(release: Path, tmp_path: Path) -> None:
    shutil.copytree(release / "storage", tmp_path / "storage")
    kept, gone = (catalog.list_checkpoints(str(folder)) for folder in (tmp_path / "storage/jobs").iterdir())
    catalog.pin_checkpoint(kept[0].url)
    for checkpoint in (*kept[1:], *gone):
        catalog.remove_checkpoint(checkpoint.url)
    backups.restore_database(settings := ServerSettings(state_dir=tmp_path), release / "backup.db", force=False)
    with maintenance.open_database(settings.database_url) as engine, engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT url, pinned_at > 0 FROM checkpoints").all() == [(kept[0].url, 1)]
