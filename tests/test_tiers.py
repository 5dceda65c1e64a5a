"""Each test is in one tier. A second run forgives a few tests that fail once, and nothing else. A stopped run continues."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from tests.tiers import EXHAUSTIVE, QUICK, SLOW, Outcome, Suite, run_suite, run_tier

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
STOPS_ONCE = """
import os, pathlib, pytest

@pytest.mark.parametrize("name", "abc")
def test_it(name):
    with open("calls", "a") as calls:
        calls.write(name)
    if pathlib.Path("calls").read_text() == "ab":
        os._exit(1)
"""
WAITS_FOR_THE_NEXT = """
import pathlib, time

def test_waiting():
    deadline = time.monotonic() + 120
    while not pathlib.Path("next").exists():
        assert time.monotonic() < deadline
        time.sleep(0.1)
    assert {passes}

def test_next():
    pathlib.Path("next").touch()
"""
FIRST = r"test_it.py::test_first[a b::[c]\n]"
WORKER = ["-p", "xdist.plugin", "-n", "1"]
EVERYTHING = Suite("all", "", [])


@pytest.fixture
def second_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty list, in the folder where pytest will look for tests."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # they take seconds to load
    file = tmp_path / "second-runs"
    file.touch()
    return file


def test_any_markers_put_a_test_into_exactly_one_tier() -> None:
    for slow, exhaustive, promise in product([False, True], repeat=3):
        markers = {"slow": slow, "exhaustive": exhaustive, "promise": promise}
        assert [eval(tier, markers) for tier in (QUICK, SLOW, EXHAUSTIVE)].count(True) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "other_file", "options", "outcome", "repeated"),
    [
        ("assert False", "pass", "", WORKER, Outcome.PASSED, [FIRST]),
        ("assert False", "assert False", "", [], Outcome.FAILED, [FIRST, "test_it.py::test_second"]),
        ("assert False", "pass", "import missing", WORKER, Outcome.FAILED, []),
        ("assert False", "pass", "", ["-x"], Outcome.FAILED, []),
        ("os._exit(1)", "pass", "", WORKER, Outcome.FAILED, []),
    ],
    ids=["fails once", "fails twice", "collection error", "ends early", "worker crashes"],
)
def test_second_run(
    second_runs: Path, first: str, second: str, other_file: str, options: list[str], outcome: Outcome, repeated: list[str]
) -> None:
    Path("test_it.py").write_text(TESTS.format(first=first, second=second))
    Path("test_other.py").write_text(other_file)
    assert run_suite(Suite("all", "", options), [], second_runs) == outcome
    assert second_runs.read_text().splitlines() == repeated


@pytest.mark.slow
@pytest.mark.parametrize(("earlier", "outcome"), [("a\nb", Outcome.PASSED), ("a\nb\nc", Outcome.FAILED)])
def test_only_three_tests_get_a_second_run(second_runs: Path, earlier: str, outcome: Outcome) -> None:
    Path("test_it.py").write_text(TESTS.format(first="assert False", second="pass"))
    second_runs.write_text(earlier)
    assert run_suite(EVERYTHING, [], second_runs) == outcome


@pytest.mark.slow
def test_a_killed_run_continues_and_a_finished_one_starts_over(second_runs: Path) -> None:
    Path("test_it.py").write_text(STOPS_ONCE)
    passed = [run_tier([EVERYTHING], [], second_runs, Path("journals")) for _ in range(3)]
    assert passed == [False, True, True]
    assert Path("calls").read_text() == "ab" + "bc" + "abc"


@pytest.mark.slow
def test_options_that_select_no_test_fail(second_runs: Path) -> None:
    Path("test_it.py").write_text(STOPS_ONCE)
    assert not run_tier([EVERYTHING], ["-k", "typo"], second_runs)


@pytest.mark.slow
@pytest.mark.parametrize("passes", [True, False])
def test_a_background_suite_runs_beside_the_next_and_counts(second_runs: Path, monkeypatch: pytest.MonkeyPatch, passes: bool) -> None:
    monkeypatch.setattr("tests.tiers.LOWEST_PRIORITY", ())  # other tests keep all cores busy
    Path("test_it.py").write_text(WAITS_FOR_THE_NEXT.format(passes=passes))
    background = Suite("background", "", ["test_it.py::test_waiting"], in_background=True)
    following = Suite("next", "", ["test_it.py::test_next"])
    assert run_tier([background, following], [], second_runs) == passes
