"""The pages across jobs: usage and curves."""

import html
import re
import shutil

from orchestrator.costs.rules.prices import Price
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.api.pages.histories import add_capacity, store_events, store_trained_job
from tests.api.pages.page_text import missing_parts
from tests.api.server_state import set_prices

HOSTILE = '"><img src=x>'


def visible_text(server: Running, path: str, token: str = "") -> str:
    markup = server.http.get(path, headers={"Authorization": f"Bearer {token}"} if token else {}).raise_for_status().text
    assert "<img" not in markup
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", markup)).split())


def test_page_rest_and_command_agree_on_usage(server: Running) -> None:
    assert not missing_parts(visible_text(server, "/usage"), "No job ran in this period.", "Unknown: KeepStep has no record")
    store_trained_job(server, text=HOSTILE)
    add_capacity(server, 2, gpus=125, idle=25, cordoned=5)
    assert not missing_parts(visible_text(server, "/usage"), "Jobs used 200.00 GPU hours.", "Prices are missing")
    set_prices(server, Price(gpu_hour=3))
    lead = "Jobs cost $600.00. Failures wasted $18.00 of that. GPUs sat idle 20.0% of the recorded time, which cost $150.00 on top."
    for group_by, row in {
        "project": "default",
        "job": HOSTILE,
        "label:team": HOSTILE,
        "label:x": "Without this label",
        "day": "Total",
    }.items():
        assert not missing_parts(
            visible_text(server, f"/usage?group_by={group_by}"), lead, f"{row} $600.00 200.00 3.0% 25.0% 72.0%", "These figures cover 2 h,"
        )
    idle = server.http.get("/api/v1/usage").json()["idle"]
    assert [idle[name] for name in ("gpu_hours", "cordoned_gpu_hours", "share", "cost", "recorded_seconds")] == [50, 10, 0.2, 150, 7200]
    assert not missing_parts(keepstep("usage", "--group-by", "day").stdout, "150.00 USD for 50.00 GPU hours (20.0 % of the cluster in 2 h)")


def test_people_see_only_their_projects(server: Running) -> None:
    job = store_events(server, store_trained_job(server, text="secret"), ("Failure", "secret", 0))
    add_capacity(server, 2, gpus=125, idle=25)
    token = server.http.post("/api/v1/users", json={"name": "eve", "role": "viewer", "projects": ["own"]}).json()["token"]
    for path in ("/usage?group_by=job", "/curves"):
        assert "secret" in visible_text(server, path)
        assert not re.search("secret|sat idle|label team|Interruptions1", visible_text(server, path, token))
    headers = {"Authorization": f"Bearer {token}"}
    assert server.http.get("/api/v1/usage", headers=headers).json()["idle"] is None
    assert server.http.get(f"/curves?job={job.id}", headers=headers).status_code == 404


def test_curves_name_what_they_cannot_draw(server: Running) -> None:
    first, second, bare = (store_trained_job(server, 1, 2, name).id for name in (HOSTILE, "other", "bare"))
    shutil.rmtree(server.state_dir / "storage" / "jobs" / bare)
    path = f"/curves?job={first}&job={second}&job={bare}"
    assert not missing_parts(visible_text(server, path), "bare has recorded no metrics")
    assert not missing_parts(visible_text(server, f"{path}&metric=other&x=time"), f"{HOSTILE} has no values of other", "other was NaN")
    assert f"job={first}" in server.http.get("/jobs").text
    assert f"/curves?job={first}&amp;metric=loss" in server.http.get(f"/jobs/{first}").text
