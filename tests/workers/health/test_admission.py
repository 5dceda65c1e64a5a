"""The checks that `keepstep join` and `keepstep doctor` share."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from keepstep.system.accelerators.vendors import NVIDIA, detect_vendor
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture
from workers.health import admission
from workers.health.admission import AdmissionError, run_check
from workers.health.storage_proof import OTHER_FILES, challenge_peer, respond, respond_in_child
from workers.storage.folders import open_folder


def test_only_versions_that_differ_are_named() -> None:
    own = admission.local_versions()
    assert run_check("", admission.check_versions, own).ok
    found = run_check("", admission.check_versions, own | {"Ray": "2.1"})
    assert found.sentence == f"this machine has Ray {own['Ray']}, but the server has Ray 2.1; install Ray 2.1 on this machine"


@pytest.mark.parametrize(("their_time", "ok"), [(97, False), (99, True), (159, True), (163, False)])
def test_a_slow_answer_is_not_a_wrong_clock(their_time: float, ok: bool) -> None:
    assert run_check("", admission.check_clock, 100, their_time, 160).ok is ok


def test_closed_ports_are_named() -> None:
    with admission.listen_on_test_ports("127.0.0.1") as ports:
        admission.check_ports("127.0.0.1", ports)
    with pytest.raises(AdmissionError, match=f"cannot connect to port {ports[0]} "):
        admission.check_ports("127.0.0.1", ports)


@pytest.mark.skipif(detect_vendor() is not None, reason="needs a machine without a GPU driver")
def test_a_gpu_without_its_driver_or_library_fails_admission(tmp_path: Path) -> None:
    assert admission.check_gpus(None, tmp_path) == "no GPU"
    (card := tmp_path / "bus/pci/devices/0000:3b:00.0").mkdir(parents=True)
    (card / "vendor").write_text("0x10de\n")
    (card / "class").write_text("0x030200\n")
    assert [run_check("", admission.check_gpus, offered, tmp_path).ok for offered in (None, 0)] == [False, True]
    with pytest.raises(AdmissionError, match="NVML error"):
        admission.check_driver(NVIDIA, None)


@pytest.mark.parametrize(("name", "problem"), [("server", None), ("other", OTHER_FILES), ("unmounted", OTHER_FILES)])
def test_a_storage_proof_leaves_nothing_behind(tmp_path: Path, name: str, problem: str | None) -> None:
    folders = [tmp_path / "other", tmp_path / "server"]
    for folder in folders:
        folder.mkdir()
    assert challenge_peer(str(tmp_path / "server"), partial(respond, str(tmp_path / name))) == problem
    assert sorted(tmp_path.rglob("*")) == folders


def test_a_mirror_in_one_direction_is_not_shared(tmp_path: Path) -> None:
    (server := tmp_path / "server").mkdir()
    assert challenge_peer(str(server), lambda nonce: respond(str(shutil.copytree(server, tmp_path / "node")), nonce)) == OTHER_FILES


def test_a_nonce_cannot_name_another_file(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="hexadecimal"):
        respond(str(tmp_path), "../token")


@pytest.mark.slow
def test_the_storage_proof_works_on_a_bucket(s3_url: str) -> None:
    assert challenge_peer(s3_url, partial(respond_in_child, s3_url)) is None
    assert challenge_peer(s3_url, partial(respond, "s3://bucket/other")) == OTHER_FILES
    assert open_folder(s3_url).files() == []
