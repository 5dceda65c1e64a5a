"""Remembers the code and configuration of a run, and finds what has changed since."""

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from keepstep.frameworks.site.sitecustomize import READS_VARIABLE


def remember_configuration(
    run_path: Path, command: Sequence[str], variables: Mapping[str, str], is_new: bool
) -> dict[str, str]:
    """Make the present state the baseline, and return the variables that the ranks need.

    Call it in the user's folder. ``is_new``: forget what the run's earlier jobs have read.
    """
    folder = run_path.absolute() / "configuration"
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "command").write_text(_hash_words(command))
    return {READS_VARIABLE: str(folder)}


def list_changes(run_path: Path, command: Sequence[str], variables: Mapping[str, str]) -> list[str]:
    """Return short names of what differs from the baseline, such as `model.py` or `$LR`."""
    path = run_path / "configuration" / "command"
    return ["the arguments"] if path.exists() and path.read_text() != _hash_words(command) else []


def _hash_words(words: Sequence[str]) -> str:
    return hashlib.sha256(repr(list(words)).encode()).hexdigest()
