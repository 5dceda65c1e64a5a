"""From the client to real ranks: a job reads an upload, a bucket and a path, and does not continue on other data."""

import os
from pathlib import Path

import fsspec
import pytest

from keepstep.client.client import Client
from tests.api.old_uploads import write_upload
from tests.cluster.conftest import Job, Server, wait_for
from tests.keepstep.snapshot.object_store import s3_url  # noqa: F401

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
SCRIPT = "cat inputs/sent/a inputs/bucket/b inputs/path/a; echo; grep -q other inputs/bucket/b || sleep 300"


def test_a_job_reads_its_inputs_and_only_its_retry_accepts_a_change(server: Server, tmp_path: Path, s3_url: str) -> None:  # noqa: F811
    client, bucket = Client(state_dir=server.state_dir), fsspec.filesystem("s3")
    (tmp_path / "a").write_text("a")
    bucket.pipe_file("bucket/data/b", b"b")
    inputs = {"sent": str(write_upload(server.state_dir / "storage", {"a": b"a"})), "bucket": "s3://bucket/data/", "path": str(tmp_path)}
    secrets = {"AWS_ACCESS_KEY_ID": "id-of-the-job", "AWS_SECRET_ACCESS_KEY": "key-of-the-job"}
    spec = {"name": "reads", "framework": "plain", "command": ["sh", "-ec", SCRIPT], "inputs": inputs, "secrets": secrets}
    spec |= {"env": {"AWS_ENDPOINT_URL": os.environ["AWS_ENDPOINT_URL"]}, "resources": {"nodes": 2, "cpus_per_node": 0.5, "memory_gb": 0.5}}
    job = Job(server, client.submit(spec)["id"])
    wait_for("both ranks to read", lambda: client.logs(job.id).count("aba") == 2)
    client.suspend(job.id)
    job.wait_state("SUSPENDED")
    bucket.pipe_file("bucket/data/b", b"other")
    client.resume(job.id)
    refused = job.wait()
    assert (refused["reason"], "'b' has" in refused["message"]) == ("UserError", True), refused["message"]
    retry = Job(server, client.retry(job.id)["id"])
    assert retry.wait()["state"] == "SUCCEEDED", retry.get()["message"]
    assert len(retry.messages("Notice", "'b' has")) == 1
