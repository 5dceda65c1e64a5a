"""What the server checks about a job's inputs."""

import json
import os
import shutil
import time
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import update

from keepstep.client.client import Client
from keepstep.client.errors import ApiError
from orchestrator.database.tables import JOBS
from orchestrator.jobs.model.entities import Attempt
from orchestrator.jobs.model.states import AttemptState
from orchestrator.jobs.rules.lifecycle.group_spec import build_group_spec
from tests.api.conftest import Running
from tests.api.old_uploads import write_upload
from tests.keepstep.snapshot.object_store import s3_url  # noqa: F401
from tests.workers.preparation.nodes import Node
from workers.contract.messages import NodePlace
from workers.preparation import inputs
from workers.preparation.context import UnusableJob

FILES = {"a.txt": b"first", "empty": b"", "deep/large": os.urandom(40_500), "zeros": bytes(3000)}


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(inputs, "LINKS", tmp_path / "links")
    for path, content in FILES.items():
        (tmp_path / "my data" / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "my data" / path).write_bytes(content)
    return tmp_path / "my data"


def read_input_on_node(server: Running, job_id: str, node_name: str = "node") -> dict[str, bytes]:
    job = server.control.store.job(job_id)
    assert job is not None
    node, attempt = Node(server.state_dir / node_name), Attempt(job_id, 1, AttemptState.PLANNED, (NodePlace(0, "n"),), 1, 0, 0, 0.0)
    try:
        node.prepare(build_group_spec(job, attempt, server.control.services.layout))
    finally:
        node.close()
    top = node.work / "inputs/data"
    return {str(file.relative_to(top)): file.read_bytes() for file in top.rglob("*") if file.is_file()}


def end_job(server: Running, job_id: str) -> None:
    with server.control.store._engine.begin() as connection:
        connection.execute(update(JOBS).where(JOBS.c.id == job_id).values(state="SUCCEEDED", ended_at=time.time()))


def refusal(server: Running, source: Any) -> str:
    (error,) = server.http.post("/api/v1/jobs", json=server.spec(inputs={"data": source})).json()["errors"]
    assert error["field"] == "inputs.data"
    return str(error["message"])


def test_an_upload_of_0_3_reaches_a_job_by_its_path(server: Running, data: Path) -> None:
    upload = write_upload(server.state_dir / "storage", FILES)
    assert read_input_on_node(server, server.submit(inputs={"data": str(upload)})["id"]) == FILES


def test_a_damaged_upload_is_refused_on_the_node(server: Running, data: Path) -> None:
    upload = write_upload(server.state_dir / "storage", {"a": b"x"})
    next((upload / "parts").iterdir()).write_bytes(b"y")
    with pytest.raises(UnusableJob, match="is damaged at 'a'"):
        read_input_on_node(server, server.submit(inputs={"data": str(upload)})["id"])


@pytest.mark.slow
def test_a_bad_input_is_refused_at_submit(server: Running, s3_url: str) -> None:  # noqa: F811
    server.submit(name="waits")
    for source, text in (
        ("/no/such/folder", "does not exist"),
        ("s3://bucket/nothing/", "does not exist"),
        ("s3://no-bucket", "does not exist"),
        ("data", "a shared disk or a bucket"),
        ("nosuch://x", "Protocol not known"),
        ("s3://me:secret@bucket/x", "must not contain a password"),
        ("upload://x-0123456789abcdef", "STORAGE/uploads/ID"),
        ({"job": "a"}, "{job: NAME, output: NAME}"),
        ({"job": "nobody", "output": "model"}, "no job has the id or name"),
        ({"job": "waits", "output": "model"}, "is PENDING"),
    ):
        assert text in refusal(server, source)
    server.submit(inputs={"data": "s3://bucket/"})
    server.submit(inputs={"data": "s3://only-the-job-sees-it"}, env={"AWS_ENDPOINT_URL": "http://elsewhere"})


def test_an_output_keeps_its_job_while_an_active_job_needs_it(server: Running, data: Path) -> None:
    end_job(server, source := server.submit(name="pretrain", checkpoint={"storage": str(data.parent / "own")})["id"])
    shutil.copytree(data / "deep", (outputs := data.parent / "own" / source / "outputs") / "model")
    wanted = {"job": "pretrain", "output": "model"}
    assert "has stored no output 'model'" in refusal(server, wanted)
    (outputs / "model.json").write_text(json.dumps({"files": [{"path": "large", "bytes": 40_500, "xxh3": "0" * 16}]}))
    os.utime(outputs / "model/large", (1, 1))
    job = server.submit(inputs={"data": wanted})
    assert job["spec"]["inputs"]["data"]["job"] == source
    assert read_input_on_node(server, job["id"]) == {"large": FILES["deep/large"]}
    assert server.http.delete(f"/api/v1/jobs/{source}").json()["code"] == "input_in_use"
    end_job(server, job["id"])
    Client().delete(source)
    with pytest.raises(ApiError, match=r"inputs\.data: no job has"):
        Client().retry(job["id"])
    assert Client().retry(job["id"], changes={"inputs.data": str(data)})["spec"]["inputs"] == {"data": str(data)}
