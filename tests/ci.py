"""What `make ci` runs: the checks, then the tests. Arguments: when CI began (Unix time), which tests (as for -m), options for pytest.

A test that fails gets a second run, because a machine of two cores may be too slow for it once. Nothing else gets one: a collection error,
a crashed worker or a run that ends early fails CI. This file is also the pytest plugin that tells these cases apart.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

ALONE = ("tests/cluster", "tests/api/server/test_overload.py", "tests/keepstep/frameworks/test_bottlenecks.py")  # they need all cores


class Failures:
    """Writes the ids of failed tests to ``file``, but only if nothing else went wrong."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._failed: dict[str, None] = {}
        self._finished: set[str] = set()
        self._broken = False

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._broken |= report.failed

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed[report.nodeid] = None
        if report.when == "teardown":  # a test whose worker crashes never gets here
            self._finished.add(report.nodeid)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, error: object) -> None:
        self._broken |= error is not None

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if exitstatus == pytest.ExitCode.TESTS_FAILED and not self._broken and len(self._finished) == session.testscollected:
            self._file.write_text("\n".join(self._failed))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--failures", type=Path, help="a file for the tests that may run again")


def pytest_configure(config: pytest.Config) -> None:
    if (file := config.getoption("--failures")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Failures(file))


def run_tests(selection: Sequence[str], options: Sequence[str] = ()) -> tuple[bool, list[str]]:
    """Return whether all tests passed in the end, and those that ran twice. ``selection`` is for the first run, ``options`` for both."""
    command = [sys.executable, "-m", "pytest", "-p", "tests.ci", *options]
    with tempfile.TemporaryDirectory(prefix="keepstep-ci-") as folder:
        file = Path(folder, "failures")
        if subprocess.call([*command, f"--failures={file}", "--durations=25", *selection]) == 0:
            return True, []
        failed = file.read_text().splitlines() if file.exists() else []
    return bool(failed) and subprocess.call([*command, *failed]) == 0, failed


def main(began: float, markers: str, options: Sequence[str]) -> bool:
    """Run all parts, even after a failure, and print a summary. Return whether all passed."""
    parts = [("installation", time.time() - began, True)]
    start = time.monotonic()
    passed = subprocess.call(["make", "check", "audit", "docs"]) == 0
    parts.append(("check, audit, docs", time.monotonic() - start, passed))
    twice: list[str] = []
    parallel = [*(f"--ignore={path}" for path in ALONE), *os.environ["PARALLEL"].split()]
    for name, selection in (("tests in parallel", parallel), ("tests one at a time", ALONE)):
        start = time.monotonic()
        passed, again = run_tests(["-m", markers, *selection], options)
        parts.append((name, time.monotonic() - start, passed))
        twice += again
    parts.append(("all", time.time() - began, all(passed for _, _, passed in parts)))
    print()
    for name, seconds, passed in parts:
        print(f"{name:20} {seconds / 60:5.1f} min  {'passed' if passed else 'FAILED'}")
    print(f"\nTests that needed a second run: {len(twice)}", *twice, sep="\n  ")
    return parts[-1][2]


if __name__ == "__main__":
    sys.exit(not main(float(sys.argv[1]), sys.argv[2], sys.argv[3:]))
