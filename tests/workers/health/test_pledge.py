"""Only a file at the top of the storage lets a machine join."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from workers.health.admission import AdmissionError
from workers.health.storage_proof import check_pledge, leave_pledge
from workers.storage.folders import open_folder


@pytest.mark.parametrize("scheme", ["", "memory:/"])
def test_a_jobs_folder_is_no_pledge(tmp_path: Path, scheme: str) -> None:
    url = f"{scheme}{tmp_path}"
    open_folder(f"{url}/.check-{hashlib.sha256(b'mine').hexdigest()}/jobs").write("owner", [b"job"])
    with pytest.raises(AdmissionError):
        check_pledge(url, "mine")
    with leave_pledge(url) as secret:
        check_pledge(url, secret)
