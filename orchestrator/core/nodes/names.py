"""Names of nodes. They appear in routes, commands and file names. PURE."""

from __future__ import annotations

import re

MAX_LENGTH = 200  # leaves room for a suffix in a file name
NAME_RULE = f"Use up to {MAX_LENGTH} letters, digits, dots, hyphens and underscores, and start with a letter or digit"


def is_valid_name(name: str) -> bool:
    return len(name) <= MAX_LENGTH and re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", name) is not None


def name_of_host(host: str) -> str | None:
    """Return the node name for a host name; None if it does not tell machines apart."""
    if host.partition(".")[0].lower() in ("localhost", "(none)"):  # the kernel's default is "(none)"
        return None
    return re.sub(r"[^A-Za-z0-9._-]+", "-", host).strip("._-")[:MAX_LENGTH] or None
