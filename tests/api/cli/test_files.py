"""`keepstep job files` and `keepstep download`, and the routes behind them."""

import io
import json
import os
import random
import shutil
import tarfile
import tracemalloc
from pathlib import Path
from unittest.mock import patch

import httpx
import pytest
import xxhash

from keepstep.client import download
from keepstep.client.client import Client
from keepstep.client.errors import BadInput
from keepstep.client.transport import HttpTransport
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.api.job_files import job_with_outputs

FILES = {"config.json": b"{}", "deep/a b?#%é\n.bin": b"0123456789", "empty": b""}


def read_tree(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.slow
def test_an_output_a_path_or_all_outputs_are_downloaded(server: Running, tmp_path: Path) -> None:
    job = job_with_outputs(server, FILES).name
    cases = {"model": FILES, "work/out/": FILES, "out/config.json": {"config.json": b"{}"}}
    for number, (what, expected) in enumerate([*cases.items(), ("--json", {f"model/{name}": data for name, data in FILES.items()})]):
        done = keepstep("download", job, what, "-o", str(tmp_path / str(number)))
        assert (done.returncode, read_tree(tmp_path / str(number))) == (0, expected), done.stderr
    assert len(json.loads(done.stdout)["items"]) == 3
    assert "outputs/model/config.json" in keepstep("job", "files", job).stdout
    assert "has no output or path 'modle'" in keepstep("download", job, "modle").stderr
    assert "has not stored its outputs" in keepstep("download", server.submit(outputs={"a": "b"})["id"]).stderr
    first = server.http.get(f"/api/v1/jobs/{job}/files?limit=4").json()
    rest = server.http.get(f"/api/v1/jobs/{job}/files?cursor={first['next_cursor']}").json()
    assert [file["path"] for file in first["items"] + rest["items"]] == [
        f"{top}/{n}" for top in ("outputs/model", "work/out") for n in FILES
    ]


MANY = FILES | {f"samples/{number}.txt": b"sample %d" % number for number in range(60)}


@pytest.mark.slow
@pytest.mark.parametrize("what", ["model", "work/out"])
def test_many_small_files_are_downloaded_together(server: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, what: str) -> None:
    files = MANY | {"large.bin": b"x" * 101}
    monkeypatch.setattr(download, "SMALL_BYTES", 100)
    job, progress = job_with_outputs(server, files).name, []

    with patch.object(download.FileDownloader, "fetch", autospec=True, side_effect=download.FileDownloader.fetch) as fetch_alone:
        Client().download(job, what, tmp_path / "copy", lambda *done_and_total: progress.append(done_and_total))

    assert read_tree(tmp_path / "copy") == files
    assert [call.args[2].name for call in fetch_alone.call_args_list] == ["large.bin"]
    assert progress[-1] == (sum(map(len, files.values())),) * 2


@pytest.mark.slow
def test_a_second_download_gets_only_the_rest_of_many_files(server: Running, tmp_path: Path) -> None:
    job = job_with_outputs(server, MANY).name
    Client().download(job, "model", tmp_path / "copy")
    shutil.rmtree(tmp_path / "copy/samples")

    with patch.object(HttpTransport, "download", autospec=True, side_effect=HttpTransport.download) as request:
        Client().download(job, "model", tmp_path / "copy")

    assert read_tree(tmp_path / "copy") == MANY
    assert [call.kwargs["start_at"] for call in request.call_args_list] == ["outputs/model/samples/0.txt"]


@pytest.mark.slow
def test_files_that_change_during_a_download_come_one_by_one(server: Running, tmp_path: Path) -> None:
    home, real_download = job_with_outputs(server, MANY), HttpTransport.download

    def rewrite_and_download(*arguments, **query):
        for file in (home / "work/out/samples").iterdir():
            file.write_bytes(b"newer")
        return real_download(*arguments, **query)

    with patch.object(HttpTransport, "download", autospec=True, side_effect=rewrite_and_download) as tar_request:
        Client().download(home.name, "work/out", tmp_path / "copy")

    assert read_tree(tmp_path / "copy") == read_tree(home / "work/out")
    assert tar_request.call_count == 1


@pytest.mark.slow
def test_a_damaged_one_of_many_files_is_named(server: Running, tmp_path: Path) -> None:
    home = job_with_outputs(server, MANY)
    (home / "outputs/model/config.json").write_bytes(b"[]")

    assert "config.json does not match its checksum" in keepstep("download", home.name, "model", "-o", str(tmp_path / "copy")).stderr
    assert not (tmp_path / "copy/config.json").exists()


def test_a_folder_comes_as_one_tar_without_links(server: Running) -> None:
    files = FILES | {"long" * 50: b"x" * 512}
    home = job_with_outputs(server, files)
    (home / "work/out/link").symlink_to("/etc/passwd")
    (home / "work/out/etc").symlink_to("/etc")
    route = f"/api/v1/jobs/{home.name}/files/download"
    for path, name in (("outputs/model", "model"), ("work/out/", "out")):
        answer = server.http.get(route, params={"path": path})
        assert f'filename="{name}.tar"' in answer.headers["Content-Disposition"]
        with tarfile.open(fileobj=io.BytesIO(answer.content)) as tar:
            assert {entry.name: tar.extractfile(entry).read() for entry in tar} == {f"{name}/{file}": data for file, data in files.items()}
    assert [server.http.get(route, params={"path": path}).status_code for path in ("work/out/etc", "/")] == [404, 404]
    (home / "outputs/model/config.json").write_bytes(b"[]")
    with pytest.raises(httpx.RemoteProtocolError):
        server.http.get(route, params={"path": "outputs/model"})


@pytest.mark.parametrize(
    ("headers", "status", "body"),
    [
        ({"Range": "bytes=7-"}, 206, b"789"),
        ({"Range": "bytes=2-3"}, 206, b"23"),
        ({"Range": "bytes=-2"}, 200, b"0123456789"),
        ({"Range": "bytes=7-", "If-Range": '"other"'}, 200, b"0123456789"),
        ({"Range": "bytes=5-2"}, 200, b"0123456789"),
        ({"Range": "bytes=10-"}, 416, b"range_not_satisfiable"),
    ],
)
def test_a_download_honors_a_range_of_bytes(server: Running, headers: dict[str, str], status: int, body: bytes) -> None:
    job = job_with_outputs(server, {"w": b"0123456789"}).name
    answer = server.http.get(f"/api/v1/jobs/{job}/files/download?path=outputs/model/w", headers=headers)
    assert (answer.status_code, answer.json()["code"].encode() if status == 416 else answer.content) == (status, body)


@pytest.mark.slow
def test_a_download_continues_where_it_broke_off_with_little_memory(server: Running, tmp_path: Path) -> None:
    data = random.Random(0).randbytes(1 << 20) * 48
    job, target, seen = job_with_outputs(server, {"w": data}).name, tmp_path / "model", list[int]()

    def interrupt(done: int, total: int) -> None:
        if done > total // 4:
            raise KeyboardInterrupt

    with Client() as client:
        with pytest.raises(KeyboardInterrupt):
            client.download(job, "model", target, interrupt)
        assert not (target / "w").exists()
        tracemalloc.start()
        client.download(job, "model", target, lambda done, total: seen.append(done))
        peak = tracemalloc.get_traced_memory()[1]  # of the server too
        tracemalloc.stop()
    assert (min(seen) > len(data) // 4, max(seen), peak < len(data) // 3) == (True, len(data), True)
    assert read_tree(target) == {"w": data}


def test_a_damaged_file_never_gets_its_name(server: Running, tmp_path: Path) -> None:
    home = job_with_outputs(server, {"w": b"right"})
    (home / "outputs/model/w").write_bytes(b"wrong")
    done = keepstep("download", home.name, "model", "-o", str(tmp_path / "model"))
    assert (done.returncode, "does not match its checksum" in done.stderr, read_tree(tmp_path / "model")) == (2, True, {})
    with pytest.raises(httpx.RemoteProtocolError):  # a browser sees that too
        server.http.get(f"/api/v1/jobs/{home.name}/files/download?path=outputs/model/w")


def test_a_job_cannot_lead_server_or_client_out_of_its_folder(server: Running) -> None:
    home = job_with_outputs(server, {"w": b"x"})
    (home / "work/inputs").symlink_to("/etc")
    (home / "work/link").symlink_to("/etc/passwd")
    (home / "saved").symlink_to("/etc")
    os.mkfifo(home / "work/pipe")
    (home / "work/caf\udce9").touch()
    route = f"/api/v1/jobs/{home.name}/files"
    assert [file["path"] for file in server.http.get(route).json()["items"]] == ["outputs/model/w", "work/out/w"]
    for path in (
        "work/inputs/passwd",
        "work/link",
        "saved/passwd",
        "work/pipe",
        "work/../../../../keepstep.db",
        "/etc/passwd",
        "work/" + "x" * 300,
    ):
        assert server.http.get(f"{route}/download", params={"path": path}).status_code == 404, path
    (home / "outputs/model.json").write_text(json.dumps({"files": [{"path": "../../x", "bytes": 1, "xxh3": "0" * 16}]}))
    assert server.http.get(route).json()["code"] == "files_damaged"
    with pytest.raises(BadInput, match="would leave the folder"):
        download.choose_files("a", "work", [], lambda top: [{"path": "work/../x", "bytes": 1, "xxh3": None}])


@pytest.mark.parametrize("outputs", [{"a": "../x"}, {"a": "/x"}, {"a": "."}, {"a.json": "x"}])
def test_a_bad_output_is_refused_at_submit(server: Running, outputs: dict[str, str]) -> None:
    assert server.http.post("/api/v1/jobs", json=server.spec(outputs=outputs)).json()["errors"][0]["field"].startswith("outputs")


def test_a_download_never_skips_a_folder(server: Running, tmp_path: Path) -> None:
    home = job_with_outputs(server, {"w": b"x"})
    (home / "work" / ("d/" * 101)).mkdir(parents=True)
    assert server.http.get(f"/api/v1/jobs/{home.name}/files/download?path=work").status_code == 409
    assert "folders deep" in keepstep("download", home.name, "work", "-o", str(tmp_path / "all")).stderr
    assert keepstep("download", home.name, "work/out", "-o", str(tmp_path / "part")).returncode == 0


@pytest.mark.parametrize("name", [".", "model", "model/deep"])
def test_a_download_follows_no_planted_link(server: Running, tmp_path: Path, name: str) -> None:
    job = job_with_outputs(server, {"deep/w": b"x"}).name
    private = tmp_path / "private"
    private.mkdir()
    folder = tmp_path / "shared" / job
    link = folder / name
    link.parent.mkdir(parents=True)
    link.symlink_to(private)
    link.parent.chmod(0o777)
    with Client() as client:
        with pytest.raises(BadInput, match="a link that another user"):
            client.download(job, None, folder)
        assert not list(private.iterdir())
        link.parent.chmod(0o755)  # now only we can have made it
        client.download(job, None, folder)
    assert list(read_tree(private).values()) == [b"x"]


def test_a_download_stays_in_a_folder_that_is_swapped_for_a_link(server: Running, tmp_path: Path) -> None:
    job = job_with_outputs(server, {"w": b"x"}).name
    folder = tmp_path / "got/model"

    def swap(done: int, total: int) -> None:
        if not folder.is_symlink():
            folder.rename(tmp_path / "moved")
            folder.symlink_to(tmp_path)

    with Client() as client:
        client.download(job, None, folder.parent, swap)
    assert read_tree(tmp_path / "moved") == {"w": b"x"}


@pytest.mark.parametrize(("checksums", "expected"), [(False, None), (True, xxhash.xxh3_64_hexdigest(b"{}"))])
def test_a_missing_checksum_is_computed_only_on_request(server: Running, checksums: bool, expected: str | None) -> None:
    job = job_with_outputs(server, FILES).name
    page = server.http.get(f"/api/v1/jobs/{job}/files", params={"path": "work/out/config.json", "checksums": checksums}).json()
    assert [file["xxh3"] for file in page["items"]] == [expected]
