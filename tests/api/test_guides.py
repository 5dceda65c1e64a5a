"""The documentation is up to date. Its hand-written tables list every error code, client method and metric, and no others."""

import ast
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import keepstep
from api.http.errors import CODES
from docs import generate
from orchestrator.jobs.rules.lifecycle.allowed_requests import REFUSALS
from tests.api.conftest import Running

ROOT = Path(__file__).parents[2]
ERROR_CONSTRUCTORS = {"HttpError", "problem_response", "NotFoundError", "RefusedError"}  # each is called with a code


def read_doc_table(guide: str, begin: str) -> str:
    """From ``begin`` to the end of the table that follows."""
    return re.split(r"(?<=\|)\n\n", (ROOT / "docs" / guide).read_text().split(begin, 1)[1], maxsplit=1)[0]


def find_error_codes(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Call) and ast.unparse(node.func).removeprefix("errors.") in ERROR_CONSTRUCTORS:
            texts = [argument.value for argument in node.args[:2] if isinstance(argument, ast.Constant) and isinstance(argument.value, str)]
            yield from texts[:1]


@pytest.mark.slow
def test_the_reference_lists_exactly_the_error_codes_in_use() -> None:
    files = [path for folder in ("api", "orchestrator") for path in (ROOT / folder).rglob("*.py")]
    known = {code for path in files for code in find_error_codes(path)} | set(REFUSALS) | set(CODES.values())
    assert known == set(re.findall(r"`([a-z]+(?:_[a-z]+)*)`", read_doc_table("reference/rest-api.md", "| status | codes |")))


@pytest.mark.slow
def test_the_generated_reference_is_up_to_date() -> None:
    stale = [page.name for page, text in generate.pages().items() if text != page.read_text()]
    assert stale == [], "run `make reference`"


def test_every_page_is_in_the_index_and_the_navigation() -> None:
    pages = {str(page.relative_to(ROOT / "docs")) for page in (ROOT / "docs").glob("*/*.md")}
    for listing in ("docs/README.md", "zensical.toml"):
        assert pages <= set(re.findall(r"[\w-]+/[\w-]+\.md", (ROOT / listing).read_text().replace("docs/", ""))), listing


@pytest.mark.parametrize("page", ["architecture.md", "contributing.md"])
def test_the_paths_in_the_pages_for_maintainers_exist(page: str) -> None:
    """A page may shorten a path to its end, such as ``diagnosis/verdict.py``."""
    folders = (".github", "api", "benchmarks", "deploy", "docs", "keepstep", "migrations", "orchestrator", "tests", "workers")
    files = [path.name for path in ROOT.iterdir()]
    for folder in folders:
        for parent, _, names in os.walk(ROOT / folder):
            if "__pycache__" not in parent:  # it outlives a folder that has moved
                relative = Path(parent).relative_to(ROOT)
                files.extend(f"{relative}/{name}" for name in names)
    listing = "".join(f"/{file}\n" for file in files)

    cited = set(re.findall(r"`([\w./-]+(?:/|\.(?:py|toml|md|html|yml)))`", (ROOT / "docs" / page).read_text()))
    assert cited
    missing = {path for path in cited - {"build/"} if f"/{path}" not in listing}
    assert missing == set()


def test_the_readme_stays_short() -> None:
    assert len((ROOT / "README.md").read_text().split()) <= 800


def test_the_reference_lists_exactly_the_methods_of_the_client() -> None:
    known = {name for name in dir(keepstep.Client) if callable(getattr(keepstep.Client, name)) and not name.startswith("_")} - {"close"}
    assert known == set(re.findall(r"`(\w+)`", read_doc_table("reference/python-client.md", "| methods | |")))


def test_the_guide_lists_exactly_the_prometheus_metrics(server: Running) -> None:
    known = set(re.findall(r"^# TYPE (keepstep_\w+)", server.http.get("/metrics").text, re.MULTILINE))
    assert known == set(re.findall(r"`(keepstep_\w+)", read_doc_table("how-to/monitor.md", "## Prometheus metrics")))
