"""Sweeps, studies and chains through the commands, the API and the pages."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.api.pages.made_sets import swept

HOSTILE = '<script>alert("x")'


@pytest.mark.slow
def test_a_sweep_is_one_row_and_its_table_sorts_by_value(server: Running, visitor: Visitor) -> None:
    sweep = swept(server)
    assert [job["id"] for job in json.loads(keepstep("ls", "--json").stdout)["items"]] == [sweep]
    assert keepstep("ls", "--member-of", "tune").stdout.count("SUCCEEDED") == 3
    for query, order in (("", "120"), ("?sort=1", "210"), ("?sort=1&descending=true", "012"), ("?sort=99", "120")):
        assert "".join(re.findall(r'scope="row"><a href="/jobs/[\w-]+">tune-(\d)', visitor.get(f"/jobs/{sweep}{query}").text)) == order
    assert json.loads(keepstep("report", "tune", "--json").stdout)["best"]["values"]["LR"] == "2"


def test_a_report_needs_nothing_else_and_escapes_text(server: Running, visitor: Visitor, tmp_path: Path) -> None:
    job_id = swept(server, HOSTILE)
    assert keepstep("report", job_id, "--html", str(tmp_path / "r.html")).returncode == 0
    file = (tmp_path / "r.html").read_text()
    assert ("<svg" in file, "<table" in file, re.findall(r"<script|<link|src=|href=|url\(", file)) == (True, True, [])
    page = visitor.get(f"/jobs/{job_id}")
    assert (page.status_code, HOSTILE in page.text) == (200, False)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("report plain", "neither a sweep nor a study"),
        ("drill tune kill", "has no ranks"),
        ("set plain --max-cost 5", "needs prices"),
        ("submit -f FILE --array 5", "--array"),
    ],
)
def test_refusals(server: Running, tmp_path: Path, arguments: str, words: str) -> None:
    server.submit(name="plain")
    server.submit(name="tune", sweep={"parameters": {"X": [1]}})
    done = keepstep(*arguments.replace("FILE", str(job_file(tmp_path))).split())
    assert (done.returncode, words in done.stderr) == (2, True), done.stderr
