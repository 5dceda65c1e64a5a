"""The dotted names of spec fields, as `--set` and a retry take them.

Client and server must split them in the same way. PURE.
"""

from __future__ import annotations

from collections.abc import Collection

# Mappings with the user's own names; a change to null removes an entry.
USER_NAMED_SECTIONS = ("env", "secrets", "labels", "inputs", "outputs")
GOAL_REQUIRED = "is required if you change the metric; set it to minimize or maximize"


def split_field_name(name: str) -> tuple[str, ...]:
    """Split a name such as ``sweep.metric.name`` into up to three parts.

    The last one may contain dots, as the names of labels do.
    """
    section = name.partition(".")[0]
    return tuple(name.split(".", maxsplit=1 if section in USER_NAMED_SECTIONS else 2))


def lacks_goal(changed: Collection[str]) -> bool:
    """Return whether a sweep's metric changes without its goal.

    The old goal may rank the new metric upside down.
    """
    return "sweep.metric.name" in changed and "sweep.metric.goal" not in changed
