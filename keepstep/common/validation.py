"""What client, server and nodes accept from each other: limits, paths, numbers and text. PURE.

A client checks a code bundle before it sends anything, the server when the bytes have come.
Invisible characters can manipulate terminals and browsers.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Container
from contextlib import suppress
from typing import Any

MAX_PACKED = 200 * 1024**2  # bytes
MAX_UNPACKED = 1024**3  # bytes
MAX_ENTRIES = 50_000
MAX_NAME = 1024  # bytes of UTF-8

EXEC_LEASE_S = 20.0  # a node kills a command of `job exec` whose client is silent for so long
REASON_HEADER = "KeepStep-Reason"  # why a user makes a change, percent-encoded, for the audit log


JOB = r"job-[a-z2-7]{12}"  # a job id, which also names its folder


def is_plain_path(path: str) -> bool:
    """Return whether ``path`` is relative, valid UTF-8, and stays in its folder on every system."""
    if any(name in ("", ".", "..") for name in path.split("/")):
        return False
    # UTF-8 cannot encode the surrogates, U+D800 to U+DFFF.
    return not any(c in "\0\\" or "\ud800" <= c <= "\udfff" for c in path)


def find_file_above(path: str, files: Container[str]) -> str | None:
    """Return a parent folder of ``path`` that is also listed in ``files``, or None."""
    while path := path.rpartition("/")[0]:
        if path in files:
            return path
    return None


# Unicode categories: controls, direction marks and zero-width characters, and the separators of
# lines and paragraphs.
HIDDEN = frozenset({"Cc", "Cf", "Zl", "Zp"})


def is_hidden(character: str) -> bool:
    return unicodedata.category(character) in HIDDEN


def escape_character(character: str) -> str:
    r"""Return the Python escape, such as ``\x1b`` or ``\u202e``."""
    return character.encode("unicode_escape").decode()


def read_number(value: Any) -> Any:
    """Return the number that a text such as "2", "0100" or "1e5" means, and else ``value``.

    A whole number is an int. But "10.000" is not, because its author may mean ten thousand.
    """
    if not isinstance(value, str | float):
        return value
    with suppress(ValueError):
        number = float(value)
        if number.is_integer() and abs(number) < 2**53 and not re.search(r"\.000$", str(value)):
            return int(number)
        return number if math.isfinite(number) else value
    return value
