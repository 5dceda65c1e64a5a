"""Invisible characters, which can manipulate terminals and browsers. PURE."""

from __future__ import annotations

import unicodedata

# Unicode categories: controls, direction marks and zero-width characters, and the separators of
# lines and paragraphs.
HIDDEN = frozenset({"Cc", "Cf", "Zl", "Zp"})


def is_hidden(character: str) -> bool:
    return unicodedata.category(character) in HIDDEN


def escape_character(character: str) -> str:
    r"""Return the Python escape, such as ``\x1b`` or ``\u202e``."""
    return character.encode("unicode_escape").decode()
