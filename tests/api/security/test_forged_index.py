"""A job can write the index of its files in a bucket."""

from __future__ import annotations

from tests.api.conftest import Running
from workers.files.index import DATA, FileVersion, MirrorIndex, files_folder


def test_a_forged_checksum_does_not_become_a_header(server: Running) -> None:
    job = server.submit(checkpoint={"storage": "memory://bucket"})
    files = files_folder(job["folder"])
    files.child(DATA).write("a" * 32, [b"x"])
    files.write("node.json", [MirrorIndex((1, 0), {"work/a": FileVersion((1, 0), 5, "a" * 32, 1, "€\n")}).dumps()])
    answer = server.http.get(f"/api/v1/jobs/{job['id']}/files/download?path=work/a")
    files.remove_all()
    assert answer.json()["code"] == "files_damaged"
