"""The dotted names of spec fields, as `--set` and a retry take them. Client and server must split them in the same way. PURE."""

from __future__ import annotations

ENTRIES = ("env", "secrets", "labels", "inputs", "outputs")  # mappings with the user's own names; a change to null removes an entry


def split_field_name(name: str) -> tuple[str, ...]:
    """Split a name such as ``sweep.metric.name`` into up to three parts. The last one may contain dots, as the names of labels do."""
    section = name.partition(".")[0]
    return tuple(name.split(".", 1 if section in ENTRIES else 2))
