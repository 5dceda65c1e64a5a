"""Real coordinators, agents and ranks, whose storage gives errors or is not mounted."""

import asyncio
import json
import os
import signal
import zipfile
from dataclasses import replace
from pathlib import Path

import fsspec
import numpy as np
import pytest
from safetensors.numpy import load_file

from orchestrator.errors import Unavailable
from orchestrator.storage import logs
from orchestrator.storage.checkpoints import StoredCheckpoints
from orchestrator.storage.files import JobFileReader
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture
from tests.workers.local_agents import local_spec
from tests.workers.local_group import Group, coordinated
from workers.contract.messages import GroupReport, Outcome
from workers.policy.model.states import Ended, Training
from workers.preparation import working_dir

pytestmark = pytest.mark.slow

TRAINS = """
import os, time
import numpy as np
import keepstep
run = keepstep.start()
state = run.restore(state={"w": np.zeros(5000)}).state
while run.steps < 30:
    while run.steps in (10, 20, 29) and not os.path.exists(f"{os.environ['GATES']}/{run.steps}"):
        time.sleep(0.01)
    if run.steps == 20:
        open(os.environ["KEEPSTEP_CHECKPOINT_DIR"] + "/sample", "w").close()
    state = {"w": state["w"] + 1}
    run.step(state=state)
    while (verdict := run._snapshots.writer.read_round_verdict()) and verdict.safe < run.steps:
        time.sleep(0.002)  # or the next step would get no snapshot
"""
WRITES = """
import os, time
while not os.path.exists(os.environ["GATE"]):
    time.sleep(0.01)
open("result", "w").write("42")
print("done")
"""


def mount(root: Path, target: str) -> None:
    """Point the storage to "real", to "bare", or to a name that is too long, so that every call fails."""
    (root / "real").mkdir(exist_ok=True)
    (root / "bare").mkdir(exist_ok=True)
    (root / "new").symlink_to(target)
    (root / "new").replace(root / "mount")


async def expect_storage_wait(group: Group) -> str:
    await group.until(lambda: group.coordinator.group.state.storage_wait, within=100)
    report = await group.coordinator.report()
    assert (report.waits_for_storage, report.outcome) == (True, None)
    return report.message


async def wait_for_final_report(group: Group) -> GroupReport:
    await group.until(lambda: isinstance(group.coordinator.group.state, Ended), within=100)
    return await group.coordinator.report()


async def wait_for_step(group: Group, step: int) -> None:
    await group.until(
        lambda: group.coordinator.group.generation.has_progressed and {r.step for r in group.coordinator.group.ranks} == {step}, within=100
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("outage", [pytest.param("x" * 300, id="errors"), pytest.param("bare", id="not mounted")])
def test_a_kill_an_error_and_the_end_wait_for_the_storage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, outage: str) -> None:
    async def run() -> GroupReport:
        mount(tmp_path, "real")
        async with coordinated(local_spec(tmp_path / "mount/job", 2, env={"GATES": str(tmp_path)}), monkeypatch, TRAINS) as group:
            for step in (10, 20, 29):
                await wait_for_step(group, step)
                mount(tmp_path, outage)
                if step == 10:
                    os.kill(group.actors[1].agent.ranks.pids()[1], signal.SIGKILL)
                    await expect_storage_wait(group)
                (tmp_path / str(step)).touch()
                assert ("not mounted" in await expect_storage_wait(group)) is (outage == "bare")
                mount(tmp_path, "real")
            return await wait_for_final_report(group)

    report = asyncio.run(run())
    assert (report.outcome, report.checkpoint_step, len(report.failures)) == (Outcome.SUCCEEDED, 30, 1)
    assert [incident.cause for incident in report.incidents] == ["signal", "storage_unavailable"]
    assert max(incident.lost_steps for incident in report.incidents) <= 1
    arrays = (array for file in Path(report.checkpoints[-1].url).glob("*.safetensors") for array in load_file(file).values())
    np.testing.assert_array_equal(next(array for array in arrays if array.size == 5000), np.full(5000, 30.0))
    assert {path.name for path in tmp_path.glob("bare/job/*")}.isdisjoint({"owner.json", "checkpoints", "work", "outcome.json"})


def test_after_a_power_cut_a_job_waits_for_its_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = local_spec(tmp_path / "mount/job", env={"GATES": str(tmp_path)}, every_steps=10)

    async def run() -> None:
        mount(tmp_path, "real")
        async with coordinated(first, monkeypatch, TRAINS) as group:
            await group.until(lambda: group.coordinator.group.checkpointing.read_back, within=100)
        mount(tmp_path, "bare")
        group = Group(replace(first, attempt=2, first_generation=1, prior_best_step=10, committed_step=10, owns_folder=True), monkeypatch)
        try:
            assert "If the folder was deleted" in await expect_storage_wait(group)
            assert os.listdir(tmp_path / "bare") == []
            (tmp_path / "bare/job/logs").mkdir(parents=True)
            with pytest.raises(Unavailable, match="not mounted"):
                StoredCheckpoints().list_records(first.storage_url, expected=True)
            mount(tmp_path, "real")
            (tmp_path / "10").touch()
            await wait_for_step(group, 20)
            assert (await group.coordinator.report()).resumed_step == 10
        finally:
            group.kill_coordinator()
            await group.lose_agents()

    asyncio.run(run())


@pytest.mark.parametrize("outputs", [{}, pytest.param({"model": "result"}, marks=pytest.mark.exhaustive)], ids=["files", "outputs"])
def test_an_object_store_gets_the_last_files_later(
    tmp_path: Path, s3_url: str, monkeypatch: pytest.MonkeyPatch, outputs: dict[str, str]
) -> None:
    monkeypatch.setattr(working_dir, "USERS_TMP", tmp_path / "node")
    with zipfile.ZipFile(bundle := tmp_path / "code.zip", "w") as packed:
        packed.writestr("train.py", WRITES)
    given = local_spec(tmp_path, storage_url=s3_url, bundle_url=str(bundle), env={"GATE": str(tmp_path / "go")}, outputs=outputs)
    read_only = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::bucket/*"}

    async def run() -> GroupReport:
        group = Group(given, monkeypatch)
        try:
            await group.until(lambda: isinstance(group.coordinator.group.state, Training), within=100)
            fsspec.filesystem("s3").call_s3("put_bucket_policy", Bucket="bucket", Policy=json.dumps({"Statement": [read_only]}))
            (tmp_path / "go").touch()
            await expect_storage_wait(group)
            fsspec.filesystem("s3").call_s3("delete_bucket_policy", Bucket="bucket")
            return await wait_for_final_report(group)
        finally:
            group.kill_coordinator()
            await group.lose_agents()

    report = asyncio.run(run())
    assert (report.outcome, report.incidents) == (Outcome.SUCCEEDED, ())
    files = JobFileReader(given.job_id, s3_url, outputs)
    assert [b"".join(files.read(file, 0, file.bytes)) for file in files.list_files_below("outputs" if outputs else "work")] == [b"42"]
    assert logs.read_log(logs.LogStore(s3_url).ranks(1, 0)[0], None, 100).data == b"done\n"
