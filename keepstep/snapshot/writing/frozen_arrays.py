"""Learns from their bytes which large arrays are frozen, so that a snapshot can skip them.

Flags cannot tell: a teacher without gradients is updated through ``.data``, and JAX has no flags.
An array is frozen once two snapshots have found the same bytes in it. After its first change, it is
never frozen again in this process. None of this moves an array in its slot.

On an accelerator, a fingerprint shows a change without a download.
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
    """Learns from a rank's snapshots which of its large arrays are frozen.

    ``paths`` are the frozen ones, and may begin with those that an earlier generation has found.
    ``changing`` are those that have changed at least once.
    """

    def __init__(self, paths: Iterable[str] = ()) -> None:
        self.paths = set(paths)
        self.changing: set[str] = set()
        # Both have a (content, fingerprint) by path. Two snapshots in a row confirm such a pair.
        self._last_observed: dict[str, tuple[ArrayContent, Hashable]] = {}
        self._confirmed: dict[str, tuple[ArrayContent, Hashable]] = {}

    def observe(self, path: str, content: ArrayContent, fingerprint: Hashable = None) -> None:
        """Note what a snapshot has found in an array.

        ``fingerprint`` is the one that was taken on its device, if any.
        """
        last_content, last_fingerprint = self._last_observed.get(path, (None, None))
        # Trust a fingerprint to stand for a content only after two snapshots in a row have seen
        # that pair. The script may write between the fingerprint and the download.
        if (last_content, last_fingerprint) == (content, fingerprint):
            self._confirmed[path] = content, fingerprint
        self._last_observed[path] = content, fingerprint
        if last_content == content:
            self.paths.add(path)
        # Different checksums prove a change only if the array has kept its byte range (``place``)
        # in the snapshot. Checksums of different ranges cannot be compared.
        elif last_content is not None and last_content.place == content.place:
            self.paths.discard(path)
            self.changing.add(path)

    def content_of(self, path: str, fingerprint: Hashable) -> ArrayContent | None:
        """Return the content of the array with this fingerprint, or None if it is not known."""
        content, confirmed_fingerprint = self._confirmed.get(path, (None, None))
        return content if confirmed_fingerprint == fingerprint else None
