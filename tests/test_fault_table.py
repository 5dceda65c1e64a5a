"""The table of faults in the docs names a test for each."""

from __future__ import annotations

import re
from pathlib import Path

TESTS = Path(__file__).parent


def test_each_named_test_exists() -> None:
    named = re.findall(r"`(\S+\.py)::(\w+)`", (TESTS.parent / "docs/explanation/unattended.md").read_text())
    assert named
    assert [name for file, name in named if f"def {name}(" not in (TESTS / file).read_text()] == []
