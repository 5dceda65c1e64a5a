"""The guide's tables of reasons match the code."""

from __future__ import annotations

import re

from keepstep.reasons import WARNINGS, EventReason, Reason
from tests.orchestrator.core.test_verbs import GUIDE

STATES, EVENTS, INCIDENTS = "## States and reasons", "### Events", "## Incidents"


def tokens(since: str, until: str) -> set[str]:
    section = GUIDE.read_text().partition(since)[2].partition(until)[0]
    return set(re.findall(r"`([A-Z][a-z]\w+)`", section))


def test_the_guide_lists_every_reason_and_no_other() -> None:
    assert tokens(STATES, "What can be asked of a job") == {*Reason}


def test_the_guide_lists_every_event_and_no_other() -> None:
    assert tokens(EVENTS, INCIDENTS) == {*EventReason}


def test_the_guide_lists_every_warning_and_no_other() -> None:
    assert tokens("| warning | puts in doubt |", "\n\n") == {*WARNINGS}
