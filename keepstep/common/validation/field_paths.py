"""The dotted names of spec fields, as `--set` and a retry take them.

Client and server must split them in the same way. PURE.
"""

from __future__ import annotations

# Mappings with the user's own names; a change to null removes an entry.
USER_NAMED_SECTIONS = ("env", "secrets", "labels", "inputs", "outputs")


def split_field_name(name: str) -> tuple[str, ...]:
    """Split a name such as ``restart.resume.when`` into up to three parts.

    The last one may contain dots, as the names of labels do.
    """
    section = name.partition(".")[0]
    return tuple(name.split(".", maxsplit=1 if section in USER_NAMED_SECTIONS else 2))
