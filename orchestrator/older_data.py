"""Readers of what earlier releases have left in the state folder. Migrations read the database."""

from typing import Any


def drop_removed_settings(values: dict[str, Any]) -> None:
    """Let the server start with a ``config.toml`` that was written for a release up to 0.3."""
    values.pop("warm_frameworks", None)
