"""Expands ``$NAME`` in the values of a job's ``env``. PURE."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from graphlib import CycleError, TopologicalSorter

# Characters in all values; a few that repeat each other could fill any memory.
MAX_INSERTED = 128 << 10
_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_WORD = rf"(?:\$\{{{_NAME}\}}|[^{{}}])*"
_REFERENCE = re.compile(
    rf"\$(?:\$|(?P<bare>{_NAME})|\{{(?P<braced>{_NAME})(?:(?P<operator>:[-+])(?P<word>{_WORD}))?\}})"
)
# These do not quote the value, because it may be a password.
_UNSET = (
    "env.{} refers to a variable that is not set on the node, so that part is empty. "
    "For a dollar sign, write $$"
)
_TOO_LONG = (
    f"env.{{}} is not fully expanded, because variables may add at most {MAX_INSERTED >> 10} KiB "
    "to `env`. Use fewer of them"
)


def escape_dollars(text: str) -> str:
    """Return the value for ``env`` that expands to ``text``."""
    return text.replace("$", "$$")


class VariableExpansion:
    """Expands ``$NAME`` in a job's variables.

    ``values``: the job's variables, expanded with each other and with ``base``.

    ``problems``: a sentence for users, by variable.
    """

    def __init__(self, of_job: Mapping[str, str], base: Mapping[str, str]) -> None:
        self.values: dict[str, str] = {}
        self.problems: dict[str, str] = {}
        self._base = base
        self._bytes_left = MAX_INSERTED
        for name in _sort_by_use(of_job):
            self.values[name] = self._expand(name, of_job[name])

    def _expand(self, owner: str, text: str) -> str:
        return _REFERENCE.sub(partial(self._substitute, owner), text)

    def _substitute(self, owner: str, found: re.Match[str]) -> str:
        name = found["bare"] or found["braced"]
        if name is None:
            return "$"
        value = self.values.get(name, self._base.get(name))
        if found["operator"] == (":+" if value else ":-"):
            return self._expand(owner, found["word"])
        if value is None:
            if name != owner and not found["operator"]:  # `src:$PYTHONPATH` is right in any case
                self.problems[owner] = _UNSET.format(owner)
            return ""
        if len(value) > self._bytes_left:
            self.problems[owner] = _TOO_LONG.format(owner)
            return found[0]
        self._bytes_left -= len(value)
        return value


def _sort_by_use(of_job: Mapping[str, str]) -> list[str]:
    """Put each variable after those that it uses, because a sweep or ``--set`` adds its own at the
    end.

    A cycle keeps the given order.
    """
    uses = {name: (_find_names(text) & of_job.keys()) - {name} for name, text in of_job.items()}
    try:
        return list(TopologicalSorter(uses).static_order())
    except CycleError:
        return list(of_job)


def _find_names(text: str) -> set[str]:
    names: set[str] = set()
    for found in _REFERENCE.finditer(text):
        names |= {found["bare"] or found["braced"], *_find_names(found["word"] or "")}
    return names
