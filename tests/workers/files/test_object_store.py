"""With a real S3 server and no shared disk, logs are kept, and a script's files follow the job to other nodes."""

import asyncio
import os
import random
import signal
import string
import uuid
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path

import fsspec
import pytest

from keepstep.state.tree import StateError
from orchestrator.errors import RefusedError
from orchestrator.storage import logs
from orchestrator.storage.files import JobFileReader
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture
from tests.workers.local_agents import NO_SECRETS, local_spec
from tests.workers.local_group import Actor, Group
from workers.agent import job_files
from workers.agent.actor import Agent
from workers.contract.messages import Outcome
from workers.contract.orders import PrepareFiles
from workers.files.mirror import FileMirror, files_folder
from workers.logs import object_store
from workers.policy.model.states import Ended
from workers.preparation import working_dir
from workers.storage.folders import RemoteFolder, Untrusted, open_folder
from workers.system import processes

pytestmark = pytest.mark.slow

pytest.importorskip("s3fs", reason="needs keepstep[s3]")
SCRIPT = """
import os, pathlib, time
rank, saved = os.environ["KEEPSTEP_RANK"], pathlib.Path(os.environ["KEEPSTEP_CHECKPOINT_DIR"])
if os.environ["KEEPSTEP_GENERATION"] == "0":
    if rank == "0":
        half = open("half.pt", "wb", buffering=0)
        half.write(b"hal")
        (saved / "step").write_text("7")
    print("waiting")
    time.sleep(600)
os.makedirs("out", exist_ok=True)
pathlib.Path(f"out/shard-{rank}").write_text((saved / "step").read_text())
print("done", end="")
"""


def ignore_progress() -> None:
    pass


class Node:
    """The folders of a node that has begun generation 0."""

    def __init__(self, home: Path, url: str) -> None:
        self.work, self.warnings = home / "work", list[str]()
        self.work.mkdir(parents=True)
        (self.work / "train.py").write_text("from the bundle")
        self.mirror = FileMirror(home, url, self.warnings.append)
        self.mirror.begin((1, 0), ignore_progress)

    def files(self) -> dict[str, str]:
        return {str(path.relative_to(self.work)): path.read_text() for path in self.work.rglob("*") if path.is_file()}


@pytest.fixture
def node(tmp_path: Path, s3_url: str) -> Callable[[], Node]:
    return lambda: Node(tmp_path / uuid.uuid4().hex, s3_url)


def test_new_changed_and_deleted_files_reach_other_nodes(node: Callable[[], Node], s3_url: str) -> None:
    first, second = node(), node()
    (first.work / "step-1").mkdir()
    (first.work / "step-1/w").write_text("1")
    (first.work / "inputs").mkdir()
    (first.work / "inputs/data").symlink_to("/etc")
    os.mkfifo(first.work / "pipe")
    (first.work / ".git").mkdir()
    (first.work / ".git/index").write_text("each node has its own")
    first.mirror.push((1, 0), ignore_progress)
    second.mirror.begin((1, 1), ignore_progress)
    assert sorted(os.listdir(second.work)) == ["step-1", "train.py"]
    (first.work / "step-1").rename(first.work / "step-2")
    (first.work / "latest").symlink_to("step-2/w")
    first.mirror.push((1, 1), ignore_progress)
    second.mirror.begin((1, 2), ignore_progress)
    assert second.files() == {"train.py": "from the bundle", "step-2/w": "1", "latest": "1"}
    assert not (second.work / "step-1").exists()
    assert len(open_folder(s3_url).child("files/data").files()) == 1, "neither the bundle nor replaced versions take space"
    (second.work / "step-2/w").write_text("newer")
    second.mirror.push((2, 0), ignore_progress)
    (first.work / "step-2/w").write_text("from a node that was cut off")
    first.mirror.push((1, 1), ignore_progress)
    assert node().files()["step-2/w"] == "newer"
    assert first.warnings == second.warnings == []


def test_a_node_that_cleans_up_does_not_delete_what_another_writes_afterwards(node: Callable[[], Node]) -> None:
    first, second = node(), node()
    (first.work / "w").write_text("old")
    first.mirror.push((1, 0), ignore_progress)
    for one in (first, second):
        one.mirror.begin((1, 1), ignore_progress)
        (one.work / "w").unlink()
    (first.work / "w").write_text("new")
    for one in (first, second):
        one.mirror.push((1, 1), ignore_progress)
    first.mirror.pull(ignore_progress, ["work/w"])
    assert first.files().get("w") == "new"


def test_a_half_written_file_is_never_restored_in_silence(node: Callable[[], Node], s3_url: str) -> None:
    first = node()
    (file := first.work / "last.pt").write_text("whole")
    first.mirror.push((1, 0), ignore_progress)
    with file.open("w") as opened:
        print("ha", end="", file=opened, flush=True)
        first.mirror.push((1, 0), ignore_progress, lambda: processes.inodes_being_written([os.getpid()]))
    assert first.mirror.push((1, 0), lambda: file.write_text("half") and None) == ["work/last.pt"]  # type: ignore[arg-type]
    after_loss = node()
    assert after_loss.files()["last.pt"] == "whole"
    assert "older or missing" in after_loss.warnings[0]
    first.mirror.begin((1, 1), ignore_progress)  # as a new agent does
    after_kill = node()
    assert after_kill.files()["last.pt"] == "half"
    assert [("may be incomplete" in text, "work/last.pt" in text) for text in after_kill.warnings] == [(True, True)]
    data = open_folder(s3_url).child("files/data")
    data.write(data.files()[0].name, [b"hale"])
    with pytest.raises(StateError, match="does not match its checksum"):
        node()


@pytest.mark.exhaustive
@pytest.mark.parametrize("size", [1, 9 << 20])
def test_an_abandoned_write_leaves_the_object_as_it_was(s3_url: str, size: int) -> None:
    def abandoned() -> Iterator[bytes]:
        yield bytes(size)
        raise InterruptedError

    (folder := open_folder(s3_url)).write("w", [b"whole"])
    with pytest.raises(InterruptedError):
        folder.write("w", abandoned())
    assert folder.size("w") == len(b"whole")


@pytest.mark.exhaustive
def test_a_log_is_followed_across_parts_and_keeps_its_start_and_end(s3_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_store, "SMALL_PART_BYTES", 60)
    monkeypatch.setattr(object_store, "KEPT_PARTS", 2)
    log, position, followed = object_store.RemoteLogParts(s3_url, Path("logs/a1/g0/rank-0.log")), None, b""
    for number in range(8):
        log.write(b"line %d\n" % number, 0, number + 1)
        log.upload(ignore_progress)
        chunk = logs.read_log(parts := logs.LogStore(s3_url).ranks(1, 0)[0], position, 1000)
        position, followed = chunk.position(len(chunk.data)), followed + chunk.data
        assert logs.read_line_times(parts, [logs.log_size(parts)]) == [number + 1]
    assert followed == b"".join(b"line %d\n" % number for number in range(8))
    assert logs.read_log(parts, None, 1000).data == b"line 0\nline 1\n" + object_store.DROPPED + followed[-4 * 7 :]


@pytest.mark.exhaustive
async def test_two_nodes_with_their_own_disks_restart_and_deliver(tmp_path: Path, s3_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LOGS_S", "FILES_S"):
        monkeypatch.setattr(job_files, name, 0.2)
    with zipfile.ZipFile(bundle := tmp_path / "code.zip", "w") as packed:
        packed.writestr("train.py", SCRIPT)
    job = "job-" + "".join(random.choices(string.ascii_lowercase, k=12))
    given = local_spec(tmp_path, 2, job_id=job, storage_url=s3_url, bundle_url=str(bundle), outputs={"model": "out"})
    files = JobFileReader(job, s3_url, given.outputs)

    def printed(generation: int) -> list[bytes]:
        return [logs.read_log(parts, None, 1000).data for parts in logs.LogStore(s3_url).ranks(1, generation).values()]

    group = Group(given, monkeypatch)
    group.can_create_agents.clear()
    try:
        for place in given.nodes:
            monkeypatch.setattr(working_dir, "USERS_TMP", tmp_path / place.node_id)
            group.actors[place.index] = Actor(Agent(given, place, "127.0.0.1", False, NO_SECRETS, "tests"))
            await group.until(lambda: all(actor.agent.parts.launcher.ready for actor in group.actors.values()))
        group.can_create_agents.set()
        await group.until(lambda: files.list_files_below("saved") and printed(0) == [b"waiting\n"] * 2)
        assert files.list_files_below("work") == []
        os.kill(group.actors[0].agent.ranks.pids()[0], signal.SIGKILL)
        await group.until(lambda: isinstance(group.coordinator.group.state, Ended))
        assert group.coordinator.group.ending.outcome is Outcome.SUCCEEDED
        assert any(
            "may be incomplete" in event.message and "half.pt" in event.message for event in group.coordinator.group.event_log.events
        )
        assert printed(1) == [b"done"] * 2
    finally:
        monkeypatch.setattr(processes, "USERS_TMP", tmp_path / "n0")
        group.kill_coordinator()
        await group.lose_agents()
    stored = {file.path: b"".join(files.read(file, 0, file.bytes)) for file in files.list_files_below("outputs")}
    assert stored == {"outputs/model/shard-0": b"7", "outputs/model/shard-1": b"7"}
    assert os.listdir(tmp_path / "n0") == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["*", "[ab]"])
def test_the_name_of_a_folder_is_no_pattern(s3_url: str, name: str) -> None:
    root = open_folder(s3_url)
    for folder in ("a", name):
        root.child(f"{folder}/job/work").write("model", [b"weights"])
    root.child(f"{name}/job").remove_all()
    assert root.folders() == ["a"]


def test_a_name_cannot_leave_its_folder_in_a_store_that_resolves_dots(tmp_path: Path) -> None:
    (tmp_path / "job").mkdir()
    (tmp_path / "token").touch()
    folder = RemoteFolder(fsspec.filesystem("file"), f"{tmp_path}/job", "sftp://host/job")
    for use in (folder.open, folder.size, folder.remove, folder.child):
        with pytest.raises(Untrusted):
            use("../token")


def test_the_server_reads_a_limited_amount_of_indexes(s3_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orchestrator.storage.files.INDEXES_BYTES", 1 << 20)
    for name in ("a.json", "b.json"):
        assert JobFileReader("job-x", s3_url, ()).list_files_below() == []
        files_folder(s3_url).write(name, [b'{"versions": {}}'.ljust(600_000)])
    with pytest.raises(RefusedError, match="exceed 1 MiB"):
        JobFileReader("job-x", s3_url, ()).list_files_below()


def test_a_file_that_grows_after_it_was_listed_is_read_only_up_to_the_limit(s3_url: str) -> None:
    folder = files_folder(s3_url)
    folder.write("log", [b"a"])
    (listed,) = folder.files()
    folder.write("log", [b"abcdef"])
    assert folder.read_at_once(listed, 3) == b"abc"


@pytest.mark.exhaustive
@pytest.mark.parametrize(("was_lost", "has_files", "warns"), [(True, False, True), (True, True, False), (False, False, False)])
def test_an_attempt_warns_if_a_lost_one_left_no_files_here(
    tmp_path: Path, s3_url: str, monkeypatch: pytest.MonkeyPatch, was_lost: bool, has_files: bool, warns: bool
) -> None:
    given = local_spec(tmp_path, 1, storage_url=s3_url, attempt=2, first_generation=1, prior_best_step=5, follows_failure=was_lost)
    monkeypatch.setattr(working_dir, "USERS_TMP", tmp_path)
    if has_files:
        Node(tmp_path / given.job_id, s3_url)

    async def run() -> list[str]:
        agent = Agent(given, given.nodes[0], "127.0.0.1", False, NO_SECRETS, "tests")
        try:
            await next(iter(agent._tasks))  # its working directory
            await agent.parts.files.prepare(PrepareFiles(1, has_state=True), 60)
            return [reason for _, reason, _ in agent.context.notes]
        finally:
            await agent.parts.close()

    assert ("WorkSkipped" in asyncio.run(run())) is warns
