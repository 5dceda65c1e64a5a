"""Neither the errors nor the contents of a bucket count as a bug of the server."""

from __future__ import annotations

from typing import NoReturn

import pytest
from fsspec.implementations.memory import MemoryFileSystem

from orchestrator.jobs.files import JobFiles
from tests.api.conftest import Running
from workers.files.index import DATA, Index, Version, files_folder


def fail(*args: object, **options: object) -> NoReturn:
    raise RuntimeError("Unable to locate credentials")  # the errors of botocore are not OSErrors either


def test_an_error_of_the_driver_is_an_outage(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    job_id = server.submit(checkpoint={"storage": "memory://bucket"})["id"]
    monkeypatch.setattr(MemoryFileSystem, "_strip_protocol", fail)
    for route in ("files", "files/download?path=work", "files/checksum?path=work/a", "profiles", "logs"):
        answer = server.http.get(f"/api/v1/jobs/{job_id}/{route}")
        assert answer.status_code == 503, route
        assert "storage: Unable to locate credentials" in answer.text


def test_an_error_of_our_own_stays_a_bug(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobFiles, "below", fail)
    assert server.http.get(f"/api/v1/jobs/{server.submit()['id']}/files").status_code == 500


def test_a_forged_checksum_does_not_become_a_header(server: Running) -> None:
    job = server.submit(checkpoint={"storage": "memory://bucket"})
    files = files_folder(job["folder"])
    files.child(DATA).write("a" * 32, [b"x"])
    files.write("node.json", [Index((1, 0), {"work/a": Version((1, 0), 5, "a" * 32, 1, "€\n")}).dumps()])
    answer = server.http.get(f"/api/v1/jobs/{job['id']}/files/download?path=work/a")
    files.remove_all()
    assert answer.json()["code"] == "files_damaged"
