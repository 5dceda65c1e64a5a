"""A server refuses to use other storage than its jobs do, unless their files were moved there."""

import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from keepstep.client.errors import SettingsError
from orchestrator.errors import Unavailable
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.storage.bundles import BundleStore
from orchestrator.storage.checkpoints import StoredCheckpoints
from orchestrator.storage.checks import require_home, require_marker
from tests.orchestrator.database.values import FENCE, checkpoint, new_job, submitted
from workers.contract.messages import Origin


def test_only_the_storage_of_its_jobs_is_taken(store: SqlStore, tmp_path: Path) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    require_home(store, str(first))
    require_home(store, str(first))
    with pytest.raises(SettingsError, match="cannot check"):
        require_home(store, "nowhere://else")
    parent = new_job(1)
    store.add_job(parent, submitted(parent), None, "h")
    made = checkpoint(parent, 20, url=f"{first}/jobs/{parent.id}/checkpoints/20")
    store.save_update(JobUpdate(replace(parent, state=JobState.FAILED), None, checkpoints=(made,)), FENCE)
    store.save_pin(parent.id, made.url, 5.0)
    child = new_job(2, parent=parent.id, origin=Origin(parent.id, made.url, 20))
    store.add_job(child, submitted(child), None, "h")
    with pytest.raises(SettingsError, match=f"have their files in {first}, not in {second}; set KEEPSTEP_STORAGE={first}"):
        require_home(store, str(second))
    shutil.move(first, second)
    require_home(store, str(second))
    assert store.storage() == str(second)
    (known,), _ = store.checkpoints(parent.id, 9, None)
    assert (known.url, known.pinned_at) == (f"{second}/jobs/{parent.id}/checkpoints/20", 5.0)
    moved = store.job(child.id)
    assert moved is not None
    assert moved.origin == Origin(parent.id, known.url, 20)


def test_storage_that_is_away_stops_no_server(store: SqlStore, tmp_path: Path) -> None:
    require_home(store, str(tmp_path))
    shutil.rmtree(tmp_path)
    require_home(store, str(tmp_path))


def test_where_all_jobs_have_ended_another_storage_is_taken_and_the_first_one_again(store: SqlStore, tmp_path: Path) -> None:
    first, second = str(tmp_path / "first"), str(tmp_path / "second")
    require_home(store, first)
    for number, storage in enumerate((first, second)):
        require_home(store, storage)
        job = new_job(number)
        store.add_job(job, submitted(job), None, "h")
        made = checkpoint(job, 20, url=f"{storage}/jobs/{job.id}/checkpoints/20")
        store.save_update(JobUpdate(replace(job, state=JobState.FAILED), None, checkpoints=(made,)), FENCE)
    require_home(store, first)
    assert [store.checkpoints(new_job(n).id, 9, None)[0][0].url.startswith(place) for n, place in enumerate((first, second))] == [True] * 2


def test_a_bare_mount_point_takes_no_bundle_and_confirms_no_deletion(store: SqlStore, tmp_path: Path) -> None:
    home = tmp_path / "mount"
    require_home(store, str(home))
    require = partial(require_marker, store, str(home))
    StoredCheckpoints(require).remove_folder(f"{home}/jobs/job-x")
    home.rename(tmp_path / "away")
    home.mkdir()
    with pytest.raises(Unavailable, match="not mounted"):
        StoredCheckpoints(require).remove_folder(f"{home}/jobs/job-x")
    with pytest.raises(OSError, match="not mounted"):
        BundleStore(f"{home}/bundles", require).store("0" * 64, Path(__file__))
    assert not any(home.iterdir())


def test_the_path_of_an_upload_moves_with_the_storage(store: SqlStore) -> None:
    job = new_job(1)
    inputs = {"upload": "/old/uploads/data-0123456789abcdef", "other": "/old/data"}
    job = replace(job, spec=job.spec.model_copy(update={"inputs": inputs}))
    store.add_job(job, submitted(job), None, "h")
    store.set_storage("/new", before="/old")
    assert store.job(job.id).spec.inputs == {"upload": "/new/uploads/data-0123456789abcdef", "other": "/old/data"}
