"""Nodes get inputs from real folders and a real S3 server. Each test is a way in which a job could train on the wrong data."""

import asyncio
import errno
import json
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import fsspec
import pytest
import xxhash
from fsspec.implementations.memory import MemoryFileSystem

from tests.keepstep.snapshot.object_store import s3_url  # noqa: F401
from tests.workers.local_agents import led, local_spec
from tests.workers.preparation.nodes import Node, job
from workers.contract.group_spec import GroupSpec, InputSpec
from workers.contract.messages import FailureClass
from workers.preparation import inputs
from workers.preparation.context import CannotPrepare, ChangedInput, UnusableJob
from workers.preparation.input_sources import encode_listing, open_input_source
from workers.preparation.node import prepare_node

FILES = {"a.txt": b"first", "empty": b"", "deep/er/b [1]*.bin": bytes(range(256)) * 999}


@pytest.fixture
def new_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], Node]]:
    monkeypatch.setattr(inputs, "LINKS", tmp_path / "links")
    nodes: list[Node] = []

    def make() -> Node:
        nodes.append(Node(tmp_path / f"node-{len(nodes)}"))
        return nodes[-1]

    yield make
    for node in nodes:
        node.close()


@pytest.fixture
def bucket(s3_url: str) -> str:  # noqa: F811
    return write_files("s3://bucket/data")


@pytest.fixture(params=["disk", "bucket"])
def data_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return str(request.getfixturevalue("bucket")) if request.param == "bucket" else write_files(str(tmp_path / "data"))


def write_files(url: str, files: dict[str, bytes] = FILES) -> str:
    filesystem, top = fsspec.url_to_fs(url)
    for path, data in files.items():
        filesystem.makedirs(f"{top}/{path}".rpartition("/")[0], exist_ok=True)
        filesystem.pipe_file(f"{top}/{path}", data)
    return url


def job_with_input(folder: Path, url: str, kind: Any = "place", **changes: Any) -> GroupSpec:
    return job(folder, changes={"inputs": (InputSpec("data", url, kind),), **changes})


def read_input_files(node: Node) -> dict[str, bytes]:
    top = node.work / "inputs/data"
    return {str(file.relative_to(top)): file.read_bytes() for file in top.rglob("*") if file.is_file()}


def count_copies(node: Node) -> int:
    return sum(doing.startswith("copying inputs/data: 0.0 MiB of") for doing in node.done)


@pytest.mark.exhaustive
def test_jobs_that_start_together_share_one_read_only_copy(bucket: str, new_node: Callable[[], Node], tmp_path: Path) -> None:
    write_files(bucket, {"other/x": b"x"})
    write_files("s3://bucket/data2", {"neighbor": b"x"})
    fsspec.filesystem("s3").call_s3("put_object", Bucket="bucket", Key="data/deep/", Body=b"")  # as consoles mark a folder
    node = new_node()
    with ThreadPoolExecutor() as pool:
        list(pool.map(node.prepare, [job_with_input(tmp_path, bucket) for _ in range(3)]))
    assert (read_input_files(node), count_copies(node)) == (FILES | {"other/x": b"x"}, 1)
    copy = (node.work / "inputs/data").resolve()
    assert not [path for path in (copy, *copy.rglob("*")) if path.stat().st_mode & 0o222]

    (copy / "a.txt").chmod(0o600)
    (copy / "a.txt").write_bytes(b"worse")
    node.prepare(job_with_input(tmp_path, bucket))
    assert (read_input_files(node)["a.txt"], count_copies(node)) == (b"first", 2)


@pytest.mark.slow
def test_a_shared_working_directory_leads_each_node_to_its_own_cache(bucket: str, new_node: Callable[[], Node], tmp_path: Path) -> None:
    given, first, second = job_with_input(tmp_path, bucket), new_node(), new_node()
    second.work = first.work
    first.prepare(given)
    target = (first.work / "inputs/data").readlink()
    shutil.rmtree(inputs.LINKS)  # another machine
    second.prepare(given, is_first=False)
    assert (first.work / "inputs/data").readlink() == target
    assert target.resolve().is_relative_to(second.cache.root)


def test_a_path_is_used_in_place_and_through_its_links(new_node: Callable[[], Node], tmp_path: Path) -> None:
    data, node = Path(write_files(str(tmp_path / "data"))), new_node()
    (data / "linked").symlink_to(write_files(str(tmp_path / "elsewhere"), {"c": b"c"}))
    (data / "deep/loop").symlink_to(data)
    node.prepare(given := job_with_input(tmp_path, str(data)))
    assert (node.work / "inputs/data").resolve() == data
    assert not node.cache.root.exists()
    (tmp_path / "elsewhere/c").write_text("more")
    with pytest.raises(ChangedInput, match=r"'linked/c' has 4 bytes instead of 1\. "):
        node.prepare(given)


@pytest.mark.slow
def test_a_single_file_appears_in_a_folder(data_url: str, new_node: Callable[[], Node], tmp_path: Path) -> None:
    (node := new_node()).prepare(job_with_input(tmp_path, f"{data_url}/a.txt"))
    assert read_input_files(node) == {"a.txt": b"first"}


@pytest.mark.slow
def test_an_added_file_only_warns_and_no_copy_has_it(data_url: str, new_node: Callable[[], Node], tmp_path: Path) -> None:
    new_node().prepare(given := job_with_input(tmp_path, data_url))
    write_files(data_url, {"0": b"new"})
    (node := new_node()).prepare(replace(given, attempt=2, first_generation=3))
    reason, text = inputs.find_input_change(node.preparations[-1], given.inputs[0])
    assert (reason, "'0' is new" in text) == ("Notice" if "://" in data_url else "StateChanged", True)
    assert ("0" in read_input_files(node)) == ("://" not in data_url)


@pytest.mark.slow
def test_a_job_does_not_resume_on_other_data_but_its_retry_does(data_url: str, new_node: Callable[[], Node], tmp_path: Path) -> None:
    (node := new_node()).prepare(given := job_with_input(tmp_path, data_url))
    later = replace(given, attempt=2, first_generation=3)
    new_node().prepare(later)
    write_files(data_url, {"a.txt": b"other"})  # the same size
    if "://" not in data_url:
        os.utime(f"{data_url}/a.txt", (1, 1))
    for one in (node, new_node()):
        with pytest.raises(ChangedInput, match=r"inputs\.data: .* 'a\.txt' has the version .* `keepstep retry`"):
            one.prepare(later)
    write_files(data_url, {"0": b"new"})
    node.prepare(job_with_input(tmp_path, data_url, parent_url=given.storage_url))
    assert read_input_files(node) == FILES | {"a.txt": b"other", "0": b"new"}
    assert "'0' is new, and 1 more file differs. This retry uses the new data" in node.preparations[-1].changed_inputs["data"]


@pytest.mark.slow
def test_data_that_changes_during_the_copy_is_never_cached(bucket: str, new_node: Callable[[], Node], tmp_path: Path) -> None:
    preparation = (node := new_node()).preparation(job_with_input(tmp_path, bucket))
    preparation._changed = lambda: preparation.activity.startswith("copying") and write_files(bucket, {"a.txt": b"other"})
    with pytest.raises(ChangedInput, match=r"'a\.txt'"):
        prepare_node(preparation, True)
    assert not list(node.cache.root.glob("*.complete"))


@pytest.mark.slow
def test_an_object_cannot_leave_the_copy(bucket: str, new_node: Callable[[], Node], tmp_path: Path) -> None:
    fsspec.filesystem("s3").call_s3("put_object", Bucket="bucket", Key="data/x/../../../../out", Body=b"x")
    with pytest.raises(UnusableJob, match="cannot be the name of a file"):
        new_node().prepare(job_with_input(tmp_path, bucket))


@pytest.mark.slow
def test_a_forged_record_lets_no_object_leave_the_copy(bucket: str, new_node: Callable[[], Node], tmp_path: Path) -> None:
    outside, given = tmp_path / "outside", job_with_input(tmp_path, bucket)
    fsspec.filesystem("s3").call_s3("put_object", Bucket="bucket", Key=f"data/{outside}", Body=b"x")
    write_files(given.storage_url, {"inputs/data.json.gz": encode_listing(open_input_source(given.inputs[0], {}).listing())})
    with pytest.raises(CannotPrepare, match="cannot be the name of a file"):
        new_node().prepare(given)
    assert not outside.exists()


@pytest.mark.slow
def test_an_output_is_checked_against_its_manifest(data_url: str, new_node: Callable[[], Node], tmp_path: Path) -> None:
    files = [{"path": path, "bytes": len(data), "xxh3": xxhash.xxh3_64_hexdigest(data)} for path, data in FILES.items()]
    write_files(data_url.rpartition("/")[0], {"data.json": json.dumps({"files": files}).encode()})
    (node := new_node()).prepare(job_with_input(tmp_path, data_url, "output"))
    assert read_input_files(node) == FILES
    write_files(data_url, {"a.txt": b"other"})
    with pytest.raises(UnusableJob, match=r"'a\.txt' in .* differs from what its job stored"):
        new_node().prepare(job_with_input(tmp_path, data_url, "output"))
    write_files(data_url.rpartition("/")[0], {"data.json": b'{"files": [{}]}'})
    with pytest.raises(UnusableJob, match=r"data\.json is damaged; restore"):
        new_node().prepare(job_with_input(tmp_path, data_url, "output"))


def test_a_missing_path_is_the_users_error_unless_another_node_has_seen_it(new_node: Callable[[], Node], tmp_path: Path) -> None:
    given = job_with_input(tmp_path, str(tmp_path / "data"))
    with pytest.raises(UnusableJob, match=r"inputs\.data: .* does not exist"):
        new_node().prepare(given)
    write_files(str(tmp_path / "data"))
    new_node().prepare(given)
    shutil.rmtree(tmp_path / "data")
    with pytest.raises(CannotPrepare, match="mount it") as raised:
        new_node().prepare(given)
    assert not isinstance(raised.value, UnusableJob)


def test_a_path_on_a_failing_disk_does_not_count_as_missing(
    new_node: Callable[[], Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stat(path: Any, **options: Any) -> os.stat_result:
        if str(path) == data:
            raise OSError(errno.EIO, "Input/output error")
        return real_stat(path, **options)

    data, real_stat = write_files(str(tmp_path / "data")), os.stat
    monkeypatch.setattr(os, "stat", stat)
    with pytest.raises(CannotPrepare, match="Input/output error") as raised:
        new_node().prepare(job_with_input(tmp_path, data))
    assert not isinstance(raised.value, UnusableJob)


def test_a_refusal_is_the_users_error_unless_another_node_has_read_the_data(
    new_node: Callable[[], Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError("Access Denied")

    url = write_files(f"memory://{tmp_path.name}")
    new_node().prepare(started := job_with_input(tmp_path, url))
    monkeypatch.setattr(MemoryFileSystem, "find", refuse)
    for given, is_users in ((job_with_input(tmp_path, url), True), (started, False)):
        with pytest.raises(CannotPrepare, match="Access Denied; give the nodes access") as raised:
            new_node().prepare(given)
        assert isinstance(raised.value, UnusableJob) == is_users


def test_an_input_never_replaces_the_jobs_own_files(new_node: Callable[[], Node], tmp_path: Path) -> None:
    write_files(str((node := new_node()).work / "inputs/data"), {"mine": b"x"})
    with pytest.raises(UnusableJob, match="the job's code has its own inputs/data"):
        node.prepare(job_with_input(tmp_path, write_files(str(tmp_path / "data"))))


@pytest.mark.slow
def test_an_agent_reports_changed_data(tmp_path: Path) -> None:
    fields = {"inputs": (InputSpec("data", write_files(str(tmp_path / "data"))),)}

    async def status(given: GroupSpec) -> Any:
        async with led(given) as group:
            await group.until(lambda: group.agents[0].parts.launcher.ready or group.agents[0].parts.setup.problem, checkpointing=False)
            return group.agents[0].status()

    assert asyncio.run(status(local_spec(tmp_path / "job", **fields))).ready
    assert (tmp_path / "job/work/inputs/data/a.txt").read_bytes() == b"first"
    (tmp_path / "data/empty").unlink()
    refused = asyncio.run(status(local_spec(tmp_path / "job", **fields)))
    assert (refused.problem_kind, refused.input_changed, "'empty' is gone" in refused.problem) == (FailureClass.USER, True, True)
    retry = asyncio.run(status(local_spec(tmp_path / "retry", parent_url=str(tmp_path / "job"), **fields)))
    assert [reason for _, reason, text in retry.notes if "'empty' is gone" in text] == ["Notice"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "words"),
    [
        pytest.param(lambda data: (data / "part-4.txt").touch(), "'part-4.txt' is new", id="added"),
        pytest.param(lambda data: (data / "empty").rename(data / "0"), "'empty' is gone", id="removed"),
        pytest.param(lambda data: (data / "a.txt").write_text("longer"), "'a.txt' has 6 bytes", id="changed"),
    ],
)
def test_a_restart_in_place_names_the_changed_file_and_does_not_wait_for_that(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: Callable[[Path], object], words: str
) -> None:
    given = local_spec(tmp_path / "job", inputs=(InputSpec("data", write_files(str(tmp_path / "data"))),), command=("sleep", "60"))
    answers, find = threading.Event(), inputs.find_input_change
    monkeypatch.setattr(inputs, "find_input_change", lambda *arguments: answers.wait(30) and find(*arguments))

    async def restart() -> Any:
        async with led(given) as group:
            (agent,) = group.agents
            await group.launch()
            change(tmp_path / "data")
            await group.launch()
            assert (agent.ranks.generation, bool(agent.ranks.living)) == (1, True)
            answers.set()
            await group.until(lambda: agent.status().notes, checkpointing=False)
            return agent.status()

    status = asyncio.run(restart())
    assert [reason for _, reason, text in status.notes if words in text] == ["StateChanged"]
    assert not status.problem
