"""Profiles that are missing, abandoned, or forged by the job."""

from __future__ import annotations

import json
from typing import Any

from tests.api.conftest import Running

ID = "20260101-120000-abcdef"
TRACE = f"{ID}.xplane.pb"


def test_only_real_traces_are_served(server: Running) -> None:
    job = server.submit()["id"]
    url, folder = f"/api/v1/jobs/{job}/profiles", server.state_dir / "storage" / "jobs" / job / "profiles"

    def download(**record: Any) -> Any:
        (folder / f"{ID}.json").write_text(json.dumps({"id": ID, "rank": 0, "generation": 0, "requested_at": 1} | record))
        return server.http.get(f"{url}/{ID}/download")

    assert server.http.post(url, json={}).json()["code"] == "job_not_running"
    assert server.http.get(url).json()["items"] == []
    assert server.http.get(f"{url}/{ID}").json()["code"] == "profile_not_found"
    folder.mkdir(parents=True)
    assert download().json()["code"] == "profile_not_ready"
    assert server.http.get(f"{url}/{ID}").json()["state"] == "FAILED"
    for forged in ({"file": "../private"}, {"requested_at": 1e30}, {"rank": "x"}, {"bytes": 10**400}, {"problem": "x" * 20_000}):
        assert (download(**forged).status_code, server.http.get(url).json()["items"]) == (404, [])
    (folder / TRACE).symlink_to(__file__)
    assert download(state="READY", file=TRACE).status_code == 404
    (folder / TRACE).unlink()
    (folder / TRACE).write_bytes(b"trace")
    assert download(state="READY", file=TRACE).content == b"trace"
