"""Sweeps, studies and chains through the commands, the API and the pages."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.api.pages.made_sets import studied, swept

HOSTILE = '<script>alert("x")'


@pytest.mark.slow
def test_a_sweep_is_one_row_and_its_table_sorts_by_value(server: Running, visitor: Visitor) -> None:
    sweep = swept(server)
    assert [job["id"] for job in json.loads(keepstep("ls", "--json").stdout)["items"]] == [sweep]
    assert keepstep("ls", "--member-of", "tune").stdout.count("SUCCEEDED") == 3
    for query, order in (("", "120"), ("?sort=1", "210"), ("?sort=1&descending=true", "012"), ("?sort=99", "120")):
        assert "".join(re.findall(r'scope="row"><a href="/jobs/[\w-]+">tune-(\d)', visitor.get(f"/jobs/{sweep}{query}").text)) == order
    assert json.loads(keepstep("report", "tune", "--json").stdout)["best"]["values"]["LR"] == "2"


@pytest.mark.parametrize("kind", ["sweep", "scaling", "compare", "preflight"])
def test_a_report_needs_nothing_else_and_escapes_text(server: Running, visitor: Visitor, tmp_path: Path, kind: str) -> None:
    job_id = swept(server, HOSTILE) if kind == "sweep" else studied(server, kind, HOSTILE)
    assert keepstep("report", job_id, "--html", str(tmp_path / "r.html")).returncode == 0
    file = (tmp_path / "r.html").read_text()
    assert ("<svg" in file, "<table" in file, re.findall(r"<script|<link|src=|href=|url\(", file)) == (True, True, [])
    page = visitor.get(f"/jobs/{job_id}")
    assert (page.status_code, HOSTILE in page.text) == (200, False)


@pytest.mark.parametrize(("has_bars", "printed", "drawn"), [(True, [19, 24], ["80.0", "100.0"]), (False, [], [])])
def test_bars_show_the_totals_unless_the_report_is_older(
    server: Running, visitor: Visitor, has_bars: bool, printed: list[int], drawn: list[str]
) -> None:
    job_id = studied(server, "compare", has_bars=has_bars)
    done = keepstep("report", job_id)
    assert "Use llama-jax (JAX): " in done.stdout
    assert [len(bar) for bar in re.findall("#+", done.stdout)] == printed
    for page in (visitor.get(f"/jobs/{job_id}"), server.http.get(f"/api/v1/jobs/{job_id}/report/html")):
        assert (page.status_code, re.findall(r'<rect width="([\d.]+)%" height="18"', page.text)) == (200, drawn)


def test_a_study_and_its_retry_leave_the_name_to_the_job(server: Running, tmp_path: Path) -> None:
    job = server.submit(name="lm")
    file = str(job_file(tmp_path, name="lm"))
    keepstep("study", "compare", file, file, "--total-steps", "500", "-d")
    server.control.service.cancel("lm-compare")
    server.control.set_loop.once()
    retry = json.loads(keepstep("retry", "lm-compare", "--set", "study.batch=fixed", "-d", "--json").stdout)
    server.control.set_loop.once()
    assert (retry["name"], retry["spec"]["study"]["batch"]) == ("lm-compare", "fixed")
    assert server.control.service.job("lm-compare-a1").member_of == retry["id"]
    assert server.control.service.job("lm").id == job["id"]


@pytest.mark.slow
def test_a_study_says_what_it_may_cost_and_a_dry_run_starts_nothing(server: Running, tmp_path: Path) -> None:
    file = str(job_file(tmp_path, resources={"gpus_per_node": 8}))
    done = keepstep("study", "scaling", "-f", file, "--nodes", "1,2", "--minutes", "10", "--dry-run")
    assert ("up to 6 trials" in done.stdout, "at most 12 GPU hours" in done.stdout) == (True, True), done
    assert server.http.get("/api/v1/jobs").json()["items"] == []


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("report plain", "neither a sweep nor a study"),
        ("drill tune kill", "has no ranks"),
        ("set plain --max-cost 5", "needs prices"),
        ("submit -f FILE --array 5", "--array"),
        ("study scaling -f FILE --nodes 2", "at least two different numbers"),
        ("study scaling -f FILE --nodes 1,two", "--nodes"),
        ("study compare FILE FILE", "--total-steps N"),
        ("study compare FILE FILE --until loss", "METRIC=VALUE"),
        ("study compare FILE FILE --hours 1,2", "together with hours"),
    ],
)
def test_refusals(server: Running, tmp_path: Path, arguments: str, words: str) -> None:
    server.submit(name="plain")
    server.submit(name="tune", sweep={"parameters": {"X": [1]}})
    done = keepstep(*arguments.replace("FILE", str(job_file(tmp_path))).split())
    assert (done.returncode, words in done.stderr) == (2, True), done.stderr


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize(
    "files",
    [["eager.yaml", "compiled.yaml"], ["eager/job.yaml", "compiled/job.yaml"], ["compiled/eager/job.yaml", "compiled/eager/../job.yaml"]],
)
def test_compared_jobs_without_names_are_named_after_their_files(tmp_path: Path, files: list[str]) -> None:
    paths = [tmp_path / file for file in files]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("framework: plain\ncommand: train")
    study = json.loads(keepstep("study", "compare", *map(str, paths), "--total-steps", "500", "-d", "--json").stdout)
    assert (study["name"], study["spec"]["study"]["others"][0]["name"]) == ("eager-compare", "compiled")
