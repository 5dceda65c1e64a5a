"""Where all users can write, another one can create the folder of a job that has not started. Its retry must take nothing from there."""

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
JOB_USER = 0  # the tests run as root
STRANGER = 4242
# Apptainer takes an image's id from its name, and with the program `true` every pull succeeds.
STUB_ENGINE = ContainerEngine(APPTAINER, program="true", options=(), user=(), limits=())
REQUESTED_ID, PINNED_ID = "sha256:requested", "sha256:pinned"


def make_parent_folder(storage: Path, owner: int) -> Path:
    storage.chmod(0o1777)
    parent = storage / "job-aaaaaaaaaaaa"
    parent.mkdir(mode=0o700)
    os.chown(parent, owner, owner)
    return parent


def resolve_image_of_retry(tmp_path: Path, parent_owner: int) -> str:
    """Return the image id of a retry that asks for REQUESTED_ID, while its parent's folder pins PINNED_ID."""
    name = f"trainer@{REQUESTED_ID}"
    parent = make_parent_folder(tmp_path, parent_owner)
    (parent / PIN).write_text(json.dumps({"name": name, "id": PINNED_ID, "digests": [f"other@{PINNED_ID}"]}))
    node = Node(tmp_path / "node")
    retry = node.preparation(job(tmp_path, changes={"parent_url": str(parent)}))
    _, image_id = ImagePuller(retry, STUB_ENGINE, node.env).ensure_job_image(name)
    node.close()
    return image_id


def test_a_retry_keeps_the_image_that_its_own_user_has_pinned(tmp_path: Path) -> None:
    assert resolve_image_of_retry(tmp_path, parent_owner=JOB_USER) == PINNED_ID


def test_a_stranger_cannot_choose_the_image(tmp_path: Path) -> None:
    assert resolve_image_of_retry(tmp_path, parent_owner=STRANGER) == REQUESTED_ID


def test_a_stranger_cannot_choose_a_trusted_checkpoint(tmp_path: Path) -> None:
    parent = make_parent_folder(tmp_path, STRANGER)
    url = f"{parent}/checkpoints/step-000000000010.a1.g0"
    assert read_origin(Origin(parent.name, url, 10, is_of_other_project=True)) == []
    with pytest.raises(Fenced, match="all users can write"):
        read_origin(Origin(parent.name, url, 10))


def test_a_retry_does_without_a_folder_that_is_closed_or_missing(open_place: Path, tmp_path: Path) -> None:
    parent = make_parent_folder(open_place, JOB_USER)
    retry = Node(tmp_path).preparation(job(tmp_path, changes={"parent_url": str(parent)}))
    with file_rights_of(FileUser(STRANGER, STRANGER)):
        assert retry.find_parent_url() is None
    parent.rmdir()
    assert retry.find_parent_url() is None
