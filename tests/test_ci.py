"""CI's second run forgives a test that fails once, and nothing else."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.ci import run_tests

TESTS = """
import os, pathlib, pytest

@pytest.mark.parametrize("text", ["a b::[c]\\n"])
def test_first(text):
    if not (mark := pathlib.Path("ran")).exists():
        mark.touch()
        {first}

def test_second():
    {second}
"""
FIRST = r"test_it.py::test_first[a b::[c]\n]"
WORKER = ["-p", "xdist.plugin", "-n", "1"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "other_file", "options", "expected"),
    [
        ("assert False", "pass", "", WORKER, (True, [FIRST])),
        ("assert False", "assert False", "", [], (False, [FIRST, "test_it.py::test_second"])),
        ("assert False", "pass", "import missing", WORKER, (False, [])),
        ("assert False", "pass", "", ["-x"], (False, [])),
        ("os._exit(1)", "pass", "", WORKER, (False, [])),
    ],
    ids=["fails once", "fails twice", "collection error", "ends early", "worker crashes"],
)
def test_second_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: str, second: str, other_file: str, options: list[str], expected: object
) -> None:
    (tmp_path / "test_it.py").write_text(TESTS.format(first=first, second=second))
    (tmp_path / "test_other.py").write_text(other_file)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # they take seconds to load
    assert run_tests(options) == expected
