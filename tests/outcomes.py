"""A pytest plugin that writes down which tests passed or failed, so that ``tests.tiers`` can continue a run or repeat a test."""

from __future__ import annotations

from pathlib import Path

import pytest


class FailureList:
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


class PassJournal:
    """Appends the id of each test to ``file`` as soon as it has passed, so a killed run loses nothing."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._not_passed: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._not_passed.add(report.nodeid)
        if report.when == "teardown" and report.nodeid not in self._not_passed:
            with self._file.open("a") as journal:
                print(report.nodeid, file=journal)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--failures", type=Path, help="a file for the tests that may run again")
    parser.addoption("--journal", type=Path, help="a file for the tests that have passed; those that it lists don't run")


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):  # the workers of xdist report to the main process
        return
    failures = config.getoption("--failures")
    if failures:
        config.pluginmanager.register(FailureList(failures))
    journal = config.getoption("--journal")
    if journal:
        journal.parent.mkdir(parents=True, exist_ok=True)
        journal.touch()
        config.pluginmanager.register(PassJournal(journal.absolute()))  # tests change the current folder


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    journal = config.getoption("--journal")
    if not journal:
        return
    passed = set(journal.read_text().splitlines())
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
    items[:] = [item for item in items if item.nodeid not in passed]
