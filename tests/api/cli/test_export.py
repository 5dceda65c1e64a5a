"""A checkpoint leaves a server as an export, and enters one through ``start_from.path``."""

import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load, load_file
from typer.testing import CliRunner

from keepstep import Client
from keepstep.cli.main import app
from keepstep.client.errors import ApiError, BadInput, ServerDown
from keepstep.snapshot.checkpoints.export_formats import ExportOptions
from keepstep.snapshot.checkpoints.export_target import make_scratch_folder
from orchestrator.storage.export import plan_archive
from tests.api.conftest import Running
from tests.api.server_state import job_and_checkpoints, store_checkpoints  # noqa: F401, a fixture for here too
from tests.keepstep.restored import read_staged
from tests.keepstep.snapshot.object_store import s3_url  # noqa: F401
from workers.checkpoint import catalog
from workers.checkpoint.damage import corrupt_byte
from workers.contract.messages import CheckpointRecord
from workers.coordinator.checkpoint_listing import read_origin
from workers.storage.folders import open_folder

pytestmark = pytest.mark.slow

Stored = tuple[str, list[CheckpointRecord]]
WITHOUT_TORCH = (
    "import sys; sys.modules.update(dict.fromkeys(['torch', 'safetensors', 'ml_dtypes', 'api', 'workers', 'fsspec', 'pydantic']));"
    "from keepstep.cli.main import main; main()"
)


@pytest.fixture
def stored(job_and_checkpoints: Stored) -> Stored:  # noqa: F811
    return job_and_checkpoints


def test_the_client_takes_a_slash_at_the_end_for_a_folder(stored: Stored, tmp_path: Path) -> None:
    name, _ = stored
    assert Client().export_checkpoint(name, f"{tmp_path}/model/", part="w")["path"] == f"{tmp_path}/model/w.safetensors"
    assert Client().download_checkpoint(name, 20, f"{tmp_path}/tars/").parent == tmp_path / "tars"


def test_export_takes_the_newest_intact_checkpoint(stored: Stored, tmp_path: Path) -> None:
    name, records = stored
    done = CliRunner().invoke(app, ["job", "checkpoints", "export", name, "--part", "w", "-o", f"{tmp_path}/new/", "--json"])
    assert json.loads(done.stdout)["path"] == f"{tmp_path}/new/w.safetensors"
    np.testing.assert_equal(load_file(tmp_path / "new/w.safetensors"), {"w": np.arange(70_000) + 20})
    corrupt_byte(records[1].url)
    with pytest.raises(ServerDown, match=f"keepstep job checkpoints verify {name} latest"):
        Client().export_checkpoint(name, tmp_path / "new", part="w")
    Client().verify_checkpoint(name, 20)
    older = Client().export_checkpoint(name, tmp_path / "new", part="w")
    assert (older["step"], older["warnings"]) == (10, ["step 20 is damaged or ruined by NaN, so you get step 10"])
    with pytest.raises(BadInput, match=r"part: this checkpoint has no 'model'\. Choose one of: w, lr"):
        Client().export_checkpoint(name, tmp_path / "new", 10)
    assert [path.name for path in (tmp_path / "new").iterdir()] == ["w.safetensors"]


def unpack(tar: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(tar)) as opened:
        return {member.name: opened.extractfile(member).read() for member in opened}


def test_rest_exports_a_folder_and_names_what_it_lacks(server: Running, stored: Stored) -> None:
    files = unpack(server.http.get(f"/api/v1/jobs/{stored[0]}/checkpoints/latest/export", params={"part": "w"}).content)

    np.testing.assert_equal(load(files["step-20/model.safetensors"]), {"w": np.arange(70_000) + 20})
    assert "Add your own config.json" in json.loads(files["step-20/keepstep-export.json"])["warnings"][0]


@pytest.mark.exhaustive
def test_an_export_reads_from_a_bucket(stored: Stored, s3_url: str) -> None:  # noqa: F811
    bucket = open_folder(s3_url)
    for file in Path(stored[1][1].url).iterdir():
        bucket.write(file.name, [file.read_bytes()])

    files = unpack(b"".join(plan_archive(s3_url, ExportOptions("w", "safetensors", None, None)).chunks))

    np.testing.assert_equal(load(files["step-20/model.safetensors"]), {"w": np.arange(70_000) + 20})


@pytest.mark.exhaustive
def test_only_dcp_needs_torch(server: Running, tmp_path: Path) -> None:
    import torch
    from safetensors.torch import load_file

    weights = {"w": torch.randn(3, 2).bfloat16()}
    store_checkpoints(server, name := server.submit()["id"], [5], 0, model=weights | {"note": "text"})
    command = [sys.executable, "-c", WITHOUT_TORCH, "job", "checkpoints", "export", name, "5", "-o", str(tmp_path / "out")]
    refused = subprocess.run([*command, "--format", "dcp"], capture_output=True, text=True, check=False)
    assert (refused.returncode, "dcp needs PyTorch" in refused.stderr) == (2, True), refused.stderr
    assert "warning: 1 values are not arrays" in subprocess.run(command, capture_output=True, text=True, check=True).stderr
    torch.testing.assert_close(load_file(tmp_path / "out"), weights, rtol=0, atol=0)


def assert_nodes_restore(server: Running, submitted: Any, tmp_path: Path) -> None:
    origin = server.control.services.jobs.job(submitted["id"]).origin
    assert origin is not None
    (found,) = read_origin(origin)
    assert (found.step, found.problem, catalog.stage_checkpoint(found.url, tmp_path, "staged", [0], 1)) == (20, None, None)
    np.testing.assert_equal(read_staged(tmp_path / "staged", 0, 1).shared["w"], np.arange(70_000) + 20)


@pytest.fixture
def working_dir(stored: Stored, tmp_path: Path) -> Path:
    """A working directory with step 20 as the folder ``from/step`` and as ``from/step.tar``."""
    shutil.copytree(stored[1][1].url, tmp_path / "code/from/step")
    Client().download_checkpoint(stored[0], 20, tmp_path / "code/from/step.tar")
    return tmp_path / "code"


@pytest.mark.exhaustive
def test_a_job_starts_from_a_path(server: Running, working_dir: Path, tmp_path: Path) -> None:
    for path in ("./from/step/", "from/step.tar", f"{working_dir}/from/step", f"file://{working_dir}/from/step.tar"):
        spec = server.spec(start_from={"path": path}, working_dir=str(working_dir))
        assert (Client().plan(spec)["origin"] is None) == (path == "./from/step/"), "only the first plan finds no stored code"
        submitted = Client().submit(spec)
        assert_nodes_restore(server, submitted, tmp_path)
    assert f"step 20 of {path}" in CliRunner().invoke(app, ["get", submitted["id"]]).stdout
    assert f"step 20 of {path}" in server.http.get(f"/jobs/{submitted['id']}/spec").text
    tar = working_dir / "from/step.tar"
    tar.write_bytes(tar.read_bytes().replace(np.int64(5000).tobytes(), bytes(8)))
    assert "does not match its checksum" in str(catalog.stage_checkpoint(str(tar), tmp_path, "staged", [0], 1))


@pytest.mark.exhaustive
def test_a_bad_path_is_refused_at_submit(server: Running, working_dir: Path) -> None:
    (working_dir / "text.tar").write_text("no tar")
    shutil.copytree(working_dir / "from/step", working_dir / "cut")
    (working_dir / "cut/shared-0.safetensors").write_text("cut")
    for fields, words in (
        ({"path": "from"}, "path: no checkpoint found at from. .* no ignore rule"),
        ({"path": "/nowhere.tar"}, "path: no checkpoint found at /nowhere.tar. .* all nodes"),
        ({"path": f"{working_dir}/cut/manifest.json"}, "path: no checkpoint found"),
        ({"path": "text.tar"}, "path: .* not a complete tar file"),
        ({"path": "cut"}, "path: .* has 3 bytes instead of"),
        ({"path": "../step"}, "path: must be a path inside working_dir"),
        ({"path": "s4://bucket/step"}, "path: .* another scheme"),
        ({"path": "s3://me:secret@bucket/step"}, "path: must not contain a password"),
        ({"path": "from/step", "job": "a"}, "job: cannot be combined with `path`"),
        ({"path": "from/step", "step": 20}, "step: cannot be combined with `path`"),
    ):
        with pytest.raises(ApiError, match=f"start_from.{words}"):
            Client().submit(server.spec(start_from=fields, working_dir=str(working_dir)))
    with pytest.raises(ApiError, match="from/step is relative, but the job has no working_dir"):
        Client().submit(server.spec(start_from={"path": "from/step"}))
    with pytest.raises(ApiError, match="it was written by 1 ranks, but this job has 2"):
        Client().submit(server.spec(start_from={"path": f"{working_dir}/from/step"}, resources={"nodes": 2}))


def test_a_tar_is_not_written_through_planted_links(stored: Stored, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    name = f"{stored[0]}-step-20.tar"
    private = tmp_path / "private"
    private.mkdir()
    Path(name).symlink_to(private)
    Path(f".{name}.part").symlink_to(private / "file")
    assert Client().download_checkpoint(stored[0], 20).is_file()
    assert not list(private.iterdir())


def test_a_planted_folder_does_not_stand_in_for_a_job(stored: Stored, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job_id, records = stored
    monkeypatch.chdir(tmp_path)
    Path(job_id).symlink_to(records[0].url)
    for source, step in ((job_id, 20), (f"./{job_id}", 10)):
        done = CliRunner().invoke(app, ["job", "checkpoints", "export", source, "--part", "w", "-o", "out", "--json"])
        assert json.loads(done.stdout)["step"] == step


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("moment", ["before", "after"])
def test_an_export_never_uses_a_swapped_scratch_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moment: str) -> None:
    def swap() -> Path:
        (folder,) = tmp_path.glob(".*.part")
        folder.rename(tmp_path / "moved")
        os.mkdir(folder)
        os.chown(folder, 54321, 54321)
        return folder

    if moment == "before":
        monkeypatch.setattr(Path, "mkdir", lambda path, **options: (os.mkdir(path), swap()))
        with pytest.raises(PermissionError, match="another user"), make_scratch_folder(tmp_path / "out"):
            pass
    else:
        with make_scratch_folder(tmp_path / "out") as scratch:
            link = swap() / "result"
            link.symlink_to(tmp_path / "private")
            (scratch / "result").touch()
        assert (link.is_symlink(), link.exists(), os.listdir(tmp_path / "moved")) == (True, False, [])


def test_a_download_says_that_it_skips_nan(stored: Stored, server: Running, tmp_path: Path) -> None:
    name, records = stored
    server.control.store.relist(name, [replace(records[1], ruined=True)], ())
    done = CliRunner().invoke(app, ["job", "checkpoints", "download", name, "latest", "-o", f"{tmp_path}/state.tar"])
    assert (done.exit_code, "step 20 is ruined by NaN" in done.stderr) == (0, True)
