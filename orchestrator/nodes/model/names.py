"""Names of nodes. They appear in routes, commands and file names. PURE.

The name alone identifies a machine: addresses change, and containers hide or copy the machine id.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

HEAD = "head"  # reserved for Ray's head, if it runs no jobs
MAX_LENGTH = 200  # leaves space for a suffix in a file name
NAME_RULE = (
    f"Use up to {MAX_LENGTH} letters, digits, dots, hyphens and underscores, "
    "and start with a letter or digit"
)


def is_valid_name(name: str) -> bool:
    return len(name) <= MAX_LENGTH and re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", name) is not None


def name_of_host(host: str) -> str | None:
    """Return the node name for a host name; None if it does not tell machines apart."""
    # The kernel's default is "(none)".
    if host.partition(".")[0].lower() in ("localhost", "(none)"):
        return None
    name = re.sub(r"[^A-Za-z0-9._-]+", "-", host).strip("._-")
    return _avoid_head(name[:MAX_LENGTH]) or None


def name_of_raylet(raw: Mapping[str, Any]) -> str:
    """Return the node's name for an entry of ``ray.nodes()``.

    ``HEAD`` is reserved for a Ray head that runs no jobs. Any other node gets the name that it was
    started with, or else its host name.
    """
    given = str(raw["NodeName"])
    address = str(raw["NodeManagerAddress"])
    # Ray gives its head this resource. A head without cores runs no jobs.
    if "node:__internal_head__" in raw["Resources"] and not raw["Resources"].get("CPU"):
        return HEAD
    # No name was chosen: this is the default of `ray start`.
    if given in ("", address):
        return name_of_host(raw["NodeManagerHostname"]) or address
    return _avoid_head(given)


def _avoid_head(name: str) -> str:
    """Return the name, or a variant of it if it is the one that is reserved for Ray's head."""
    return f"{HEAD}-node" if name == HEAD else name
