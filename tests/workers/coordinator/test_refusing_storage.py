"""A new job that may not write its storage fails before it trains, with a real coordinator and agent."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import fsspec
import pytest

from orchestrator.jobs.rules.lifecycle.group_spec import build_group_spec, build_storage_layout
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture
from tests.orchestrator.make import attempt, job, spec
from tests.workers.local_agents import local_spec
from tests.workers.local_group import Group
from workers.agent import node_setup
from workers.contract.messages import Outcome


@pytest.mark.slow
@pytest.mark.usefixtures("s3_url")
@pytest.mark.parametrize("storage", ["/sys/checkpoints", "s3://bucket/checkpoints"], ids=["folder", "bucket"])
def test_an_unwritable_storage_is_the_jobs_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, storage: str) -> None:
    monkeypatch.setattr(node_setup, "PREPARE_PAUSES_S", ())
    read_only = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::bucket/*"}
    fsspec.filesystem("s3").call_s3("put_bucket_policy", Bucket="bucket", Policy=json.dumps({"Statement": [read_only]}))
    usual = local_spec(tmp_path)
    submitted = job(id=usual.job_id, spec=spec(checkpoint={"storage": storage}))

    async def run() -> None:
        group = Group(replace(build_group_spec(submitted, attempt(), build_storage_layout(str(tmp_path))), nodes=usual.nodes), monkeypatch)
        try:
            await group.until(lambda: group.coordinator.group.ending, within=100)
            ended = group.coordinator.group
        finally:
            group.kill_coordinator()
            await group.lose_agents()
        assert (ended.ending.outcome, ended.started_at) == (Outcome.FAILED, None)
        assert f"checkpoint.storage: the job cannot write {storage}" in ended.ending.message
        assert not any(incident.blamed_node for incident in ended.history.incidents)

    asyncio.run(run())
