"""What Python 3.10 lacks. Jobs and the client may run there; the server needs 3.11."""

from __future__ import annotations

import sys
from enum import Enum

__all__ = ["POSSESSIVE", "StrEnum"]

# After a quantifier, it saves the memory for backtracking. The pattern must match the same without it.
POSSESSIVE = "+" if sys.version_info >= (3, 11) else ""

if sys.version_info >= (3, 11):
    from enum import StrEnum
else:

    class StrEnum(str, Enum):
        __str__ = str.__str__
        __format__ = str.__format__

        @staticmethod
        def _generate_next_value_(name: str, *_: object) -> str:
            return name.lower()
