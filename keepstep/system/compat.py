"""What Python 3.10 and Windows lack.

Jobs may use the former, and the client and scripts that run alone may use both.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Callable
from enum import Enum

__all__ = ["HAS_DIR_FD", "POSSESSIVE", "StrEnum", "call_after_fork", "leak"]

HAS_DIR_FD = hasattr(os, "O_DIRECTORY")  # Windows cannot open a folder
# After a quantifier, it saves the memory for backtracking. The pattern must match the same without
# it.
POSSESSIVE = "+" if sys.version_info >= (3, 11) else ""

if sys.version_info >= (3, 11):
    from enum import StrEnum
else:

    class StrEnum(str, Enum):
        """Stands in for ``enum.StrEnum`` on Python 3.10."""

        __str__ = str.__str__
        __format__ = str.__format__

        @staticmethod
        def _generate_next_value_(name: str, *_: object) -> str:
            return name.lower()


def call_after_fork(function: Callable[[], object]) -> None:
    """Call ``function`` in each forked child, if this system has forks."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=function)


def leak(value: object) -> None:
    """Keep ``value`` from ever being freed, even when the interpreter exits."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
