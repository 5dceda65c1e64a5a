"""Learns from their bytes which large arrays are frozen. PURE.

Flags cannot tell: a teacher without gradients is updated through ``.data``, and JAX has no flags.
An array is frozen once two snapshots have found the same bytes in it. After its first change, it is
never frozen again in this process. None of this moves an array in its slot.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import NamedTuple


class ArrayContent(NamedTuple):
    """Stands for the bytes of an array.

    ``checksums`` are comparable only at the same ``place``, which is (start, end) in the image.
    """

    place: tuple[int, int]
    checksums: bytes


class FrozenArrayDetector:
    """What a rank knows about its large arrays, by path.

    ``paths`` are frozen; an earlier generation may have found some.
    """

    def __init__(self, paths: Iterable[str] = ()) -> None:
        self.paths = set(paths)
        self.changing: set[str] = set()
        self._seen: dict[str, tuple[ArrayContent, Hashable]] = {}
        self._proven: dict[str, tuple[ArrayContent, Hashable]] = {}

    def observe(self, path: str, content: ArrayContent, fingerprint: Hashable = None) -> None:
        """Note what a snapshot has found in an array, with its fingerprint on a device if it was
        taken.
        """
        before, earlier = self._seen.get(path, (None, None))
        # Once is not enough: the script may write between fingerprint and download.
        if (before, earlier) == (content, fingerprint):
            self._proven[path] = content, fingerprint
        self._seen[path] = content, fingerprint
        if before == content:
            self.paths.add(path)
        elif before is not None and before.place == content.place:
            self.paths.discard(path)
            self.changing.add(path)

    def content_of(self, path: str, fingerprint: Hashable) -> ArrayContent | None:
        """Return the content of the array with this fingerprint, or None if it is not known."""
        content, known = self._proven.get(path, (None, None))
        return content if known == fingerprint else None
