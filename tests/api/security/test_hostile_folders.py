"""A job can write anything into its folder. The server must not hang there, or read, keep or delete files outside that folder."""

import json
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
import xxhash

from orchestrator.storage.logs import LogStore, read_log
from tests.api.conftest import Running
from tests.api.job_logs import Logs
from tests.api.server_state import job_and_checkpoints as job_and_checkpoints  # a fixture
from workers.checkpoint.catalog import stage_checkpoint
from workers.contract.agent_messages import RestoreRejection
from workers.contract.messages import CheckpointRecord
from workers.files.mirror import DATA, FileVersion, MirrorIndex, files_folder
from workers.storage.folders import Untrusted, open_folder

ARRAYS = "shared-0.safetensors"


def replace_with_link(path: Path, outside: Path) -> None:
    """A link to where it is now."""
    shutil.move(path, outside / path.name)
    path.symlink_to(outside / path.name)


def replace_with_pipe(path: Path) -> None:
    path.unlink()
    os.mkfifo(path)


def forge_manifest(**changes: Any) -> Callable[[Path, Path], None]:
    """Write a manifest with changed content and a valid checksum."""

    def write(step: Path, outside: Path) -> None:
        path = step / "manifest.json"
        body = json.loads(path.read_bytes())["manifest"] | changes
        text = json.dumps(body, sort_keys=True, separators=(",", ":")).replace("OUTSIDE", str(outside))
        path.write_bytes(b'{"xxh3":"' + xxhash.xxh3_64_hexdigest(text.encode()).encode() + b'","manifest":' + text.encode() + b"}")

    return write


def manifest_entry(name: str, size: Any = 6) -> dict[str, Any]:
    return {"name": name, "bytes": size, "xxh3": xxhash.xxh3_64_hexdigest(b"secret")}


ATTACKS: dict[str, Callable[[Path, Path], Any]] = {
    "the manifest is a link": lambda step, outside: replace_with_link(step / "manifest.json", outside),
    "the arrays are a link": lambda step, outside: replace_with_link(step / ARRAYS, outside),
    "the arrays are a link to a device": lambda step, _: ((step / ARRAYS).unlink(), (step / ARRAYS).symlink_to("/dev/zero")),
    "the manifest is a pipe": lambda step, _: replace_with_pipe(step / "manifest.json"),
    "the arrays are a pipe": lambda step, _: replace_with_pipe(step / ARRAYS),
    "the checkpoint is a link": replace_with_link,
    "all checkpoints are a link": lambda step, outside: replace_with_link(step.parent, outside),
    "the job's folder is a link": lambda step, outside: replace_with_link(step.parent.parent, outside),
    "the job's folder is a pipe": lambda step, _: (shutil.rmtree(step.parent.parent), os.mkfifo(step.parent.parent)),
    "a name with ..": forge_manifest(files=[manifest_entry("../../../../../outside/secret")]),
    "an absolute name": forge_manifest(files=[manifest_entry("OUTSIDE/secret")]),
    "200,000 files": forge_manifest(files=[manifest_entry(f"rank-{n}.safetensors") for n in range(200_000)]),
    "a file of 8 TiB": lambda step, _: (forge_manifest(files=[manifest_entry(ARRAYS, 2**43)])(step, _), os.truncate(step / ARRAYS, 2**43)),
    "a manifest of 8 TiB": lambda step, _: os.truncate(step / "manifest.json", 2**43),
    "a text for a size": forge_manifest(files=[manifest_entry(ARRAYS, "6")]),
    "a negative size": forge_manifest(files=[manifest_entry(ARRAYS, -6)]),
    "more ranks than memory": forge_manifest(world_size=10**18),
    "a commit time of 1e300": forge_manifest(committed_at=1e300),
    "a commit time of NaN": forge_manifest(committed_at=float("nan")),
    "files is not a list": forge_manifest(files={"a": 1}),
    "a manifest nested a million deep": lambda step, _: (step / "manifest.json").write_text("[" * 1_000_000),
}


@pytest.mark.slow
@pytest.mark.timeout(60)
@pytest.mark.parametrize("attack", ATTACKS)
def test_a_tampered_checkpoint_is_refused_and_exposes_no_outside_file(
    server: Running, job_and_checkpoints: tuple[str, list[CheckpointRecord]], tmp_path: Path, attack: str
) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "secret").write_text("secret")
    ATTACKS[attack](Path(job_and_checkpoints[1][1].url), outside)
    there = sorted(outside.rglob("*"))
    path = f"/api/v1/jobs/{job_and_checkpoints[0]}"
    with suppress(httpx.RemoteProtocolError):  # it breaks off, as for all damaged bytes
        download = server.http.get(f"{path}/checkpoints/20/download")
        assert (download.status_code, download.json()["code"]) == (409, "checkpoint_damaged")
        assert "the checkpoint of step 20 cannot be read: " in download.json()["detail"]
    for call in ("pin", "unpin"):
        assert server.http.post(f"{path}/checkpoints/20/{call}").status_code in (200, 409)
    verified = server.http.post(f"{path}/checkpoints/20/verify")
    assert verified.status_code in (200, 404, 503)
    assert verified.status_code != 200 or verified.json()["problem"]
    assert server.http.get(f"{path}/checkpoints").status_code == 200
    server.http.post(f"{path}/cancel")
    server.control.reconciler.once()
    retried = server.http.post(f"{path}/retry", json={})
    assert retried.status_code in (201, 503)
    if retried.status_code == 201:
        assert retried.json()["origin"]["step"] == 10
        server.http.post(f"/api/v1/jobs/{retried.json()['id']}/cancel")
        server.control.reconciler.once()
    assert server.http.delete(path).status_code == 204
    assert not os.path.lexists(server.state_dir / "storage" / "jobs" / job_and_checkpoints[0])
    assert sorted(outside.rglob("*")) == there


LOG_ATTACKS: dict[str, Callable[[Path, Path], Any]] = {  # what becomes of the log
    "a link": replace_with_link,
    "a link to a device": lambda log, _: (log.unlink(), log.symlink_to("/dev/zero")),
    "a pipe": lambda log, _: replace_with_pipe(log),
    "in a linked generation": lambda log, outside: replace_with_link(log.parent, outside),
    "in linked logs": lambda log, outside: replace_with_link(log.parents[2], outside),
}


@pytest.mark.timeout(60)
@pytest.mark.parametrize("attack", LOG_ATTACKS)
def test_a_log_that_is_a_link_or_a_pipe_is_not_read(server: Running, tmp_path: Path, attack: str) -> None:
    logs = Logs(server)
    (tmp_path / "outside").mkdir()
    LOG_ATTACKS[attack](logs.write(b"secret\n"), tmp_path / "outside")
    for parameters in ({}, {"tail": 5}, {"rank": 0, "generation": 0}):
        answer = server.http.get(f"/api/v1/jobs/{logs.id}/logs", params=parameters)
        assert (answer.status_code, answer.text) == (200, "") or "is not a plain folder" in answer.json()["detail"]


def test_a_log_that_becomes_a_link_after_it_was_listed_is_not_read(tmp_path: Path) -> None:
    log = tmp_path / "logs" / "a1" / "g0" / "rank-0.log"
    log.parent.mkdir(parents=True)
    log.write_text("1234567")
    (tmp_path / "secret").write_text("secrets")
    store = LogStore(str(tmp_path))
    parts = store.ranks(1, 0)[0]
    log.unlink()
    log.symlink_to(tmp_path / "secret")
    with pytest.raises(OSError, match="is not a plain file"):
        read_log(parts, None, 100)


def test_links_above_a_jobs_folder_are_followed_but_dot_dot_is_refused(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "jobs").symlink_to("disk")
    folder = open_folder(f"{tmp_path}/jobs/job-aaaaaaaaaaaa").child("checkpoints")
    folder.write("a", [b"1"])
    assert (tmp_path / "disk" / "job-aaaaaaaaaaaa" / "checkpoints" / "a").read_text() == "1"
    assert b"".join(folder.read("a")) == b"1"
    for url in ("jobs/job-aaaaaaaaaaaa/..", "jobs/job-aaaaaaaaaaaa/checkpoints/../../.."):
        with pytest.raises(Untrusted):
            open_folder(f"{tmp_path}/{url}").folders()


def test_no_folder_is_made_through_a_link(tmp_path: Path) -> None:
    job, outside = tmp_path / "jobs" / "job-aaaaaaaaaaaa", tmp_path / "outside"
    job.mkdir(parents=True)
    outside.mkdir()
    (job / "checkpoints").symlink_to(outside)
    with pytest.raises(Untrusted):
        open_folder(str(job)).child("checkpoints").child("step").write("a", [b"1"])
    assert list(outside.iterdir()) == []


def test_staging_writes_no_file_outside_of_shared_memory(job_and_checkpoints: tuple[str, list[CheckpointRecord]], tmp_path: Path) -> None:
    """A job that starts from another one reads what that one has left."""
    url = job_and_checkpoints[1][1].url
    (tmp_path / "outside").mkdir()
    forge_manifest(files=[manifest_entry("../../outside/rank-0.safetensors")])(Path(url), tmp_path)
    (tmp_path / "shm").mkdir(exist_ok=True)
    problem = stage_checkpoint(url, tmp_path / "shm", "staged", [0], 1)
    assert problem is not None
    assert (problem.why, list((tmp_path / "outside").iterdir())) == (RestoreRejection.DAMAGED, [])


def test_a_forged_checksum_does_not_become_a_header(server: Running) -> None:
    """A job can write the index of its files in a bucket."""
    job = server.submit(checkpoint={"storage": "memory://bucket"})
    files = files_folder(job["folder"])
    files.child(DATA).write("a" * 32, [b"x"])
    files.write("node.json", [MirrorIndex((1, 0), {"work/a": FileVersion((1, 0), 5, "a" * 32, 1, "€\n")}).dumps()])
    answer = server.http.get(f"/api/v1/jobs/{job['id']}/files/download?path=work/a")
    files.remove_all()
    assert answer.json()["code"] == "files_damaged"
