"""Checkpoints over REST and the command line, with real ones in storage."""

import io
import json
import socket
import tarfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
from safetensors.numpy import load
from typer.testing import CliRunner

from keepstep.cli.main import app
from orchestrator.storage.checkpoints import READERS
from tests.api.cli.calls import keepstep
from tests.api.conftest import TOKEN, Running
from tests.api.server_state import job_and_checkpoints as job_and_checkpoints  # a fixture
from tests.api.server_state import store_checkpoints
from workers.checkpoint.catalog import remove_checkpoint
from workers.checkpoint.damage import corrupt_byte
from workers.contract.messages import CheckpointRecord


@pytest.fixture
def call_route(server: Running, job_and_checkpoints: tuple[str, list[CheckpointRecord]]) -> Callable[..., httpx.Response]:
    """Sends a request to a path below the job's checkpoints."""

    def one(method: str, rest: str = "") -> httpx.Response:
        return server.http.request(method, f"/api/v1/jobs/{job_and_checkpoints[0]}/checkpoints{rest}")

    return one


CallRoute = Callable[..., httpx.Response]


def list_checkpoints(call_route: CallRoute) -> list[tuple[int, bool, str | None, bool]]:
    """(step, was it read, problem, pinned)"""
    return [(c["step"], c["verified_at"] is not None, c["problem"], c["pinned"]) for c in call_route("GET").json()["items"]]


def test_verify_reports_and_saves_its_result(call_route: CallRoute, job_and_checkpoints: tuple[str, list[CheckpointRecord]]) -> None:
    assert list_checkpoints(call_route) == [(20, False, None, False), (10, False, None, False)]
    assert [c["finite"] for c in call_route("GET").json()["items"]] == [True, True]
    assert call_route("POST", "/20/verify").json()["problem"] is None
    corrupt_byte(job_and_checkpoints[1][0].url)
    damaged = call_route("POST", "/10/verify")
    assert damaged.status_code == 200
    assert damaged.json()["problem"] == "shared-0.safetensors does not match its checksum: its data was changed"
    assert list_checkpoints(call_route) == [(20, True, None, False), (10, True, damaged.json()["problem"], False)]


def test_latest_is_the_newest_intact_checkpoint(
    call_route: CallRoute, job_and_checkpoints: tuple[str, list[CheckpointRecord]], tmp_path: Path
) -> None:
    job_id, (older, newer) = job_and_checkpoints
    assert [call_route("POST", f"/latest/{verb}").json()["step"] for verb in ("pin", "unpin", "verify")] == [20, 20, 20]
    corrupt_byte(newer.url)
    assert call_route("POST", "/latest/verify").json()["problem"]
    assert call_route("GET", "/latest").json()["step"] == 10
    assert f"{job_id}-step-10.tar" in call_route("GET", "/latest/download").headers["Content-Disposition"]
    keepstep("job", "checkpoints", "download", job_id, "latest", "-o", str(tmp_path))
    assert tarfile.is_tarfile(tmp_path / f"{job_id}-step-10.tar")
    corrupt_byte(older.url)
    call_route("POST", "/latest/verify")
    assert call_route("GET", "/latest").json()["code"] == "checkpoint_not_found"
    assert "`latest`" in call_route("GET", "/newest").json()["errors"][0]["message"]


def test_retention_spares_a_checkpoint_until_it_is_unpinned(
    call_route: CallRoute, job_and_checkpoints: tuple[str, list[CheckpointRecord]]
) -> None:
    for _ in range(2):
        assert call_route("POST", "/10/pin").json()["pinned"] is True
    assert list_checkpoints(call_route)[1] == (10, False, None, True)
    assert not remove_checkpoint(job_and_checkpoints[1][0].url)
    assert call_route("POST", "/10/unpin").json()["pinned"] is False
    assert remove_checkpoint(job_and_checkpoints[1][0].url)
    gone = call_route("POST", "/10/pin")
    assert (gone.status_code, gone.json()["code"]) == (404, "checkpoint_not_found")
    assert not Path(job_and_checkpoints[1][0].url).exists()


def test_download_is_a_tar_of_the_whole_checkpoint(call_route: CallRoute, job_and_checkpoints: tuple[str, list[CheckpointRecord]]) -> None:
    answer = call_route("GET", "/20/download")
    assert (answer.status_code, answer.headers["content-type"]) == (200, "application/x-tar")
    with tarfile.open(fileobj=io.BytesIO(answer.content)) as tar:
        names = [Path(name).name for name in tar.getnames()]
        assert names == ["manifest.json", "shared-0.safetensors", "rank-0.safetensors"]
        contents = [file.read() for member in tar.getmembers() if (file := tar.extractfile(member)) is not None]
    assert json.loads(contents[0])["manifest"]["step"] == 20
    assert load(contents[1])["shared/w"].tolist() == (np.arange(70_000) + 20).tolist()
    assert len(answer.content) % tarfile.RECORDSIZE == 0


def test_a_download_of_damaged_data_is_aborted(call_route: CallRoute, job_and_checkpoints: tuple[str, list[CheckpointRecord]]) -> None:
    corrupt_byte(job_and_checkpoints[1][1].url)
    with pytest.raises(httpx.RemoteProtocolError):
        call_route("GET", "/20/download")
    (Path(job_and_checkpoints[1][1].url) / "manifest.json").write_text("{")
    refused = call_route("GET", "/20/download")
    assert (refused.status_code, refused.json()["code"]) == (409, "checkpoint_damaged")


@pytest.mark.exhaustive
@pytest.mark.parametrize("leave", [socket.socket.close, lambda client: None], ids=["client disconnects", "client stops reading"])
def test_stalled_downloads_block_nothing(server: Running, leave: Callable[[socket.socket], None]) -> None:
    job_id = server.submit()["id"]
    store_checkpoints(server, job_id, [10], 8_000_000)  # more than any socket buffer holds
    path = f"/api/v1/jobs/{job_id}/checkpoints/10"
    with ExitStack() as stack:
        for _ in range(3 * READERS):
            client = stack.enter_context(server.connection())
            client.sendall(f"GET {path}/download HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {TOKEN}\r\n\r\n".encode())
            assert client.recv(100).startswith(b"HTTP/1.1 200")
            leave(client)
        assert [server.http.post(f"{path}/{verb}").status_code for verb in ("verify", "pin", "unpin")] == [200] * 3
        assert len(server.http.get(f"{path}/download").content) > 64_000_000


def run_checkpoints_command(*arguments: str) -> Any:
    return CliRunner().invoke(app, ["job", "checkpoints", *arguments])


@pytest.mark.slow
def test_the_command_lists_verifies_pins_and_downloads(job_and_checkpoints: tuple[str, list[CheckpointRecord]], tmp_path: Path) -> None:
    name, records = job_and_checkpoints
    assert "not verified yet" in run_checkpoints_command(name).stdout
    assert run_checkpoints_command("verify", name, "20").stdout.startswith("step 20: verified ")
    corrupt_byte(records[0].url)
    damaged = run_checkpoints_command("verify", name, "10")
    assert (damaged.exit_code, damaged.stdout[:21]) == (1, "step 10: damaged: sha")
    assert run_checkpoints_command("pin", name, "20").stdout.endswith(", pinned\n")
    assert json.loads(run_checkpoints_command("unpin", name, "20", "--json").stdout)["pinned"] is False
    target = tmp_path / "c.tar"
    assert run_checkpoints_command("download", name, "20", "-o", str(target)).exit_code == 0
    assert tarfile.is_tarfile(target)
    into_folder = run_checkpoints_command("download", name, "20", "-o", str(tmp_path), "--json")
    made = tmp_path / f"{name}-step-20.tar"
    assert tarfile.is_tarfile(made)
    assert json.loads(into_folder.stdout) == {"file": str(made), "bytes": made.stat().st_size}
    assert run_checkpoints_command("download", name, "10", "-o", str(tmp_path / "d.tar")).exit_code != 0
    assert not list(tmp_path.glob("*d.tar*"))
    for wrong in (("drop", name, "20"), ("verify", name), ("verify", name, "x")):
        assert keepstep("job", "checkpoints", *wrong).returncode == 2


def test_a_checkpoint_that_retention_removes_during_a_read_is_gone_not_damaged(
    call_route: CallRoute, job_and_checkpoints: tuple[str, list[CheckpointRecord]]
) -> None:
    assert remove_checkpoint(job_and_checkpoints[1][0].url)
    answer = call_route("POST", "/10/verify")
    assert (answer.status_code, answer.json()["code"]) == (404, "checkpoint_not_found")
    assert list_checkpoints(call_route) == [(20, False, None, False)]


def test_a_missing_folder_means_that_storage_is_unavailable(
    call_route: CallRoute, server: Running, job_and_checkpoints: tuple[str, list[CheckpointRecord]]
) -> None:
    folder = server.state_dir / "storage" / "jobs" / job_and_checkpoints[0]
    folder.rename(folder.with_name("elsewhere"))
    answer = call_route("POST", "/10/verify")
    assert (answer.status_code, answer.json()["code"]) == (503, "unavailable")
    assert len(list_checkpoints(call_route)) == 2
