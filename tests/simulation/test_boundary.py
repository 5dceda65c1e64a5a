"""The simulation must stay valid through any rewrite of the coordinator, so it looks only from outside."""

import re
from pathlib import Path

HERE = Path(__file__)


def files_with(pattern: str) -> set[str]:
    return {path.name for path in HERE.parent.rglob("*.py") if path != HERE and re.search(pattern, path.read_text())}


def test_only_the_harness_and_the_mutants_know_the_coordinator() -> None:
    assert files_with(r"workers\.(policy|coordinator|agent)\b|coordinator\._") == {"coordinator.py", "test_mutants.py"}
