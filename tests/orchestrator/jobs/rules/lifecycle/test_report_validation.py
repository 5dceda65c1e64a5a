"""The lists of allowed reasons keep up with the code. ``jobs/loop/test_hostile_reports.py`` has the attacks."""

import re
from pathlib import Path

import pytest

from keepstep.protocol.notes import NOTE_REASONS
from orchestrator.jobs.rules.lifecycle.report_validation import EVENT_REASONS, OUTCOME_REASONS, _normalize_url
from workers.storage.folders import open_folder

ROOT = Path(__file__).parents[5]


def find_reasons(package: str) -> set[str]:
    only_readers = {"cli", "client", "studies", "reasons.py"}
    files = [file for file in (ROOT / package).rglob("*.py") if not only_readers & set(file.relative_to(ROOT).parts)]
    return {name for file in files for name in re.findall(r"Reason\.([A-Z_0-9]+)", file.read_text())}


def test_the_reasons_of_ranks_and_groups_are_allowed() -> None:
    assert find_reasons("keepstep") <= {reason.name for reason in NOTE_REASONS}
    assert find_reasons("workers") <= {reason.name for reason in EVENT_REASONS | OUTCOME_REASONS}


@pytest.mark.parametrize("url", ["/a/job-a", "/a//./b/job-a", "file:///a/job-a", "local:///a/job-a", "memory://a//job-a"])
def test_the_server_spells_a_folder_as_the_group_does(url: str) -> None:
    assert _normalize_url(url) == open_folder(url).url
