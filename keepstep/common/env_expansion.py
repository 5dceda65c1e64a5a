"""Expands ``$NAME`` in the values of a job's ``env``. PURE."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from graphlib import CycleError, TopologicalSorter

# Expansion adds at most so many characters. A few values that repeat each other could otherwise
# fill any memory.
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

    def _expand(self, being_expanded: str, text: str) -> str:
        return _REFERENCE.sub(partial(self._substitute, being_expanded), text)

    def _substitute(self, being_expanded: str, reference: re.Match[str]) -> str:
        """Return the text for one reference in the value of the variable ``being_expanded``.

        As in a shell, ``${NAME:-word}`` gives the word if NAME is unset or empty, and
        ``${NAME:+word}`` gives it otherwise.
        """
        name = reference["bare"] or reference["braced"]
        if name is None:  # the reference is $$
            return "$"
        value = self.values.get(name, self._base.get(name))
        # The operator that fits the variable's state selects the word.
        if reference["operator"] == (":+" if value else ":-"):
            return self._expand(being_expanded, reference["word"])
        if value is None:
            # A variable may extend itself even if it is unset, as in PYTHONPATH=src:$PYTHONPATH.
            if name != being_expanded and not reference["operator"]:
                self.problems[being_expanded] = _UNSET.format(being_expanded)
            return ""
        # Values that repeat each other could fill any memory. Past the limit, keep the reference.
        if len(value) > self._bytes_left:
            self.problems[being_expanded] = _TOO_LONG.format(being_expanded)
            return reference[0]
        self._bytes_left -= len(value)
        return value


def _sort_by_use(variables: Mapping[str, str]) -> list[str]:
    """Return the names of the variables, each after those that its value refers to.

    The given order is not enough, because a sweep or ``--set`` adds its variables at the end. If
    the references form a cycle, keep the given order.
    """
    uses = {
        name: (_find_names(text) & variables.keys()) - {name} for name, text in variables.items()
    }
    try:
        return list(TopologicalSorter(uses).static_order())
    except CycleError:
        return list(variables)


def _find_names(text: str) -> set[str]:
    """Return the variables that ``text`` refers to, also inside ``${NAME:-word}``."""
    names: set[str] = set()
    for reference in _REFERENCE.finditer(text):
        names |= {reference["bare"] or reference["braced"], *_find_names(reference["word"] or "")}
    return names
