"""Where all users can write, another one can create the folder of a job that has not started. Its retry must take nothing from there."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from tests.users import needs_root
from tests.workers.preparation.nodes import Node, job
from workers.contract.messages import Origin
from workers.coordinator.checkpoint_listing import read_origin
from workers.preparation.container_engines import APPTAINER, ContainerEngine
from workers.preparation.image import PIN, ImagePuller
from workers.storage.records import Fenced
from workers.system.unix_users import FileUser, file_rights_of

pytestmark = needs_root
STRANGER = 4242


def make_parent(storage: Path, uid: int) -> Path:
    storage.chmod(0o1777)
    parent = storage / "job-aaaaaaaaaaaa"
    parent.mkdir(mode=0o700)
    os.chown(parent, uid, uid)
    return parent


@pytest.mark.parametrize(("uid", "expected"), [(0, "sha256:stored"), (STRANGER, "sha256:named")])
def test_a_stranger_cannot_choose_the_image(tmp_path: Path, uid: int, expected: str) -> None:
    name = "trainer@sha256:named"
    parent = make_parent(tmp_path, uid)
    (parent / PIN).write_text(json.dumps({"name": name, "id": "sha256:stored", "digests": ["other@sha256:stored"]}))
    node = Node(tmp_path / "node")
    retry = node.preparation(job(tmp_path, changes={"parent_url": str(parent)}))
    _, content = ImagePuller(retry, ContainerEngine(APPTAINER, "true", (), (), ()), node.env).ensure_job_image(name)
    node.close()
    assert content == expected


def test_a_stranger_cannot_choose_a_trusted_checkpoint(tmp_path: Path) -> None:
    parent = make_parent(tmp_path, STRANGER)
    url = f"{parent}/checkpoints/step-000000000010.a1.g0"
    assert read_origin(Origin(parent.name, url, 10, is_of_other_project=True)) == []
    with pytest.raises(Fenced, match="all users can write"):
        read_origin(Origin(parent.name, url, 10))


def test_a_retry_does_without_a_folder_that_is_closed_or_missing(open_place: Path, tmp_path: Path) -> None:
    parent = make_parent(open_place, 0)
    retry = Node(tmp_path).preparation(job(tmp_path, changes={"parent_url": str(parent)}))
    with file_rights_of(FileUser(STRANGER, STRANGER)):
        assert retry.find_parent_url() is None
    parent.rmdir()
    assert retry.find_parent_url() is None
