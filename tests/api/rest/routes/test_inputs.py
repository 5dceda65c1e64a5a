"""Uploads through a real server, and what the server checks about a job's inputs."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import update
from typer.testing import CliRunner

from keepstep.cli.main import app
from keepstep.client.client import Client
from keepstep.client.errors import ApiError, BadInput
from keepstep.client.transfer import upload
from keepstep.client.transfer.upload_manifest import UploadManifest, make_upload_id, part_checksum
from orchestrator.adapters.db.tables import JOBS
from orchestrator.adapters.storage.uploads import UploadStore
from orchestrator.core.lifecycle.group_spec import build_group_spec
from orchestrator.core.model.entities import Attempt
from orchestrator.core.model.states import AttemptState
from tests.api.conftest import TOKEN, NoCluster, Running, serving
from tests.keepstep.snapshot.object_store import s3_url  # noqa: F401
from tests.workers.preparation.nodes import Node
from workers.contract.messages import NodePlace
from workers.preparation import inputs
from workers.preparation.context import UnusableJob

FILES = {"a.txt": b"first", "empty": b"", "deep/large": os.urandom(40_500), "zeros": bytes(3000)}


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(upload, "PART_BYTES", 1000)
    monkeypatch.setattr(inputs, "LINKS", tmp_path / "links")
    for path, content in FILES.items():
        (tmp_path / "my data" / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "my data" / path).write_bytes(content)
    return tmp_path / "my data"


def on_a_node(server: Running, job_id: str, node_name: str = "node") -> dict[str, bytes]:
    job = server.control.store.job(job_id)
    assert job is not None
    node, attempt = Node(server.state_dir / node_name), Attempt(job_id, 1, AttemptState.PLANNED, (NodePlace(0, "n"),), 1, 0, 0, 0.0)
    try:
        node.prepare(build_group_spec(job, attempt, server.control.layout))
    finally:
        node.close()
    top = node.work / "inputs/data"
    return {str(file.relative_to(top)): file.read_bytes() for file in top.rglob("*") if file.is_file()}


def end(server: Running, job_id: str) -> None:
    with server.control.store._engine.begin() as connection:
        connection.execute(update(JOBS).where(JOBS.c.id == job_id).values(state="SUCCEEDED", ended_at=time.time()))


def refusal(server: Running, source: Any) -> str:
    (error,) = server.http.post("/api/v1/jobs", json=server.spec(inputs={"data": source})).json()["errors"]
    assert error["field"] == "inputs.data"
    return str(error["message"])


def midway(act: Callable[[], object]) -> Callable[[str, int, int], None]:
    todo = [act]
    return lambda doing, done, _: todo.pop()() if todo and doing == "sending" and done >= 5000 else None  # type: ignore[return-value]


def interrupted(data: Path) -> str:
    with pytest.raises(ZeroDivisionError):
        Client().upload(data, midway(lambda: 1 / 0))
    return Client().uploads()[0]["input"]


@pytest.mark.slow
def test_an_upload_reaches_a_job_and_stays_while_the_job_needs_it(server: Running, data: Path) -> None:
    line = CliRunner().invoke(app, ["upload", str(data)], catch_exceptions=False).stdout
    (upload,) = Client().uploads()
    assert line == f'inputs: {{"my-data": "upload://{upload["id"]}"}}\n'
    assert upload["input"] in CliRunner().invoke(app, ["upload", "--list"]).stdout
    job_id = server.submit(inputs={"data": upload["input"]})["id"]
    assert on_a_node(server, job_id) == FILES
    with pytest.raises(ApiError, match=f"is an input of {job_id}"):
        Client().delete_upload(upload["id"])

    next((server.state_dir / "storage/uploads").rglob(part_checksum(bytes(1000)))).write_bytes(b"1" * 1000)
    with pytest.raises(UnusableJob, match="is damaged at 'zeros'"):
        on_a_node(server, job_id, "another")
    end(server, job_id)
    assert CliRunner().invoke(app, ["upload", "--delete", upload["input"]]).exit_code == 0
    assert not list((server.state_dir / "storage/uploads").iterdir())


@pytest.mark.slow
def test_a_second_call_continues_inside_a_large_file(server: Running, data: Path) -> None:
    assert "is incomplete" in refusal(server, source := interrupted(data))
    sent: list[int] = []
    assert Client().upload(data, lambda doing, done, _: sent.append(done) if doing == "sending" else None)["input"] == source
    assert 5000 <= sent[0] < 40_000
    assert on_a_node(server, server.submit(inputs={"data": source})["id"]) == FILES


@pytest.mark.slow
def test_an_upload_outlives_its_server(data: Path, upgraded: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stages: list[str] = []
    with ExitStack() as stack:

        def start() -> Running:
            running = stack.enter_context(serving(data.parent / "state", upgraded, NoCluster()))
            monkeypatch.setenv("KEEPSTEP_SERVER", running.address)
            monkeypatch.setenv("KEEPSTEP_TOKEN", TOKEN)
            return running

        def progress(doing: str, done: int, total: int) -> None:
            stop(doing, done, total)
            stages.append(doing)
            if doing == "waiting":
                start()

        (data.parent / "state").mkdir()
        start()
        stop = midway(stack.close)
        monkeypatch.setattr(upload, "SENDERS", 1)
        monkeypatch.setattr(upload, "PART_BYTES", 250)
        assert Client().upload(data / "deep/large", progress)["complete"]
    assert stages.count("waiting") == 1
    assert stages.count("sending") < 162 + 10


def test_a_broken_link_is_not_left_out_in_silence(server: Running, data: Path) -> None:
    (data / "deep/shard").symlink_to("unmounted")
    with pytest.raises(BadInput, match="deep/shard is a link to nothing"):
        Client().upload(data)


def test_a_file_that_changes_during_the_upload_is_named(server: Running, data: Path) -> None:
    with pytest.raises(BadInput, match="deep/large changed during the upload"):
        Client().upload(data, lambda doing, *_: doing == "sending" and (data / "deep/large").write_bytes(b"x") and None)  # type: ignore[arg-type]


def test_only_abandoned_uploads_are_removed(server: Running, data: Path) -> None:
    kept, uploads = Client().upload(data / "a.txt"), UploadStore(server.control.layout.uploads)
    interrupted(data)
    uploads.remove_incomplete(time.time() - 3600)
    assert len(Client().uploads()) == 2
    uploads.remove_incomplete(time.time() + 3600)
    assert Client().uploads() == [kept]


@pytest.mark.parametrize("files", [{"../x": 1}, {"/x": 1}, {"a": 1, "a/b/c": 0}, {"a": 5}, {"a": "1"}, {}])
def test_a_manifest_that_cannot_be_a_folder_is_refused(files: dict[str, int]) -> None:
    with pytest.raises(ValueError, match=r"file"):
        UploadManifest.parse(UploadManifest(files, 1, [part_checksum(b"x")]).encode())


def test_damaged_requests_store_nothing(server: Running) -> None:
    manifest = UploadManifest({"a": 1}, 1, [part_checksum(b"x")]).encode()
    route = f"/api/v1/uploads/{make_upload_id('a', manifest)}"
    assert server.http.put(route, content=manifest.replace(b'"a"', b'"b"')).json()["code"] == "bad_upload"
    assert server.http.put(f"{route}/parts/{part_checksum(b'x')}", content=b"x").json()["code"] == "upload_not_found"
    server.http.put(route, content=manifest)
    assert server.http.put(f"{route}/parts/{part_checksum(b'x')}", content=b"y").json()["code"] == "bad_upload"
    assert server.http.put(route, content=manifest).json()["missing"] == [part_checksum(b"x")]


@pytest.mark.exhaustive
def test_uploads_work_in_a_bucket(s3_url: str) -> None:  # noqa: F811
    uploads, manifest = UploadStore(s3_url), UploadManifest({"a": 1}, 1, [part_checksum(b"x")]).encode()
    begun, (part,) = uploads.announce(make_upload_id("a", manifest), manifest)
    uploads.put_part(begun.id, part, b"x")
    assert uploads.announce(begun.id, manifest) == (*uploads.all(), [])
    uploads.remove(begun.id)
    assert uploads.all() == []


@pytest.mark.slow
def test_a_bad_input_is_refused_at_submit(server: Running, s3_url: str) -> None:  # noqa: F811
    server.submit(name="waits")
    for source, text in (
        ("/no/such/folder", "does not exist"),
        ("s3://bucket/nothing/", "does not exist"),
        ("s3://no-bucket", "does not exist"),
        ("data", "keepstep upload"),
        ("nosuch://x", "Protocol not known"),
        ("s3://me:secret@bucket/x", "must not contain a password"),
        ("upload://x-0123456789abcdef", "upload x-0123456789abcdef does not exist"),
        ({"job": "a"}, "{job: NAME, output: NAME}"),
        ({"job": "nobody", "output": "model"}, "no job has the id or name"),
        ({"job": "waits", "output": "model"}, "is PENDING"),
    ):
        assert text in refusal(server, source)
    server.submit(inputs={"data": "s3://bucket/"})
    server.submit(inputs={"data": "s3://only-the-job-sees-it"}, env={"AWS_ENDPOINT_URL": "http://elsewhere"})


def test_an_output_keeps_its_job_while_an_active_job_needs_it(server: Running, data: Path) -> None:
    end(server, source := server.submit(name="pretrain", checkpoint={"storage": str(data.parent / "own")})["id"])
    shutil.copytree(data / "deep", (outputs := data.parent / "own" / source / "outputs") / "model")
    wanted = {"job": "pretrain", "output": "model"}
    assert "has stored no output 'model'" in refusal(server, wanted)
    (outputs / "model.json").write_text(json.dumps({"files": [{"path": "large", "bytes": 40_500, "xxh3": "0" * 16}]}))
    os.utime(outputs / "model/large", (1, 1))
    job = server.submit(inputs={"data": wanted})
    assert job["spec"]["inputs"]["data"]["job"] == source
    assert on_a_node(server, job["id"]) == {"large": FILES["deep/large"]}
    assert server.http.delete(f"/api/v1/jobs/{source}").json()["code"] == "input_in_use"
    end(server, job["id"])
    Client().delete(source)
    with pytest.raises(ApiError, match=r"inputs\.data: no job has"):
        Client().retry(job["id"])
    assert Client().retry(job["id"], changes={"inputs.data": str(data)})["spec"]["inputs"] == {"data": str(data)}
