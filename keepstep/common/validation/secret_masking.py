"""Masks secret values in everything that ranks print or report. PURE.

No secret of at least MIN_BYTES gets through: not as plain text, escaped for Python or JSON,
URL-encoded or in base64, and not where a stream is split into chunks. A stream holds back only
bytes that may be the start of a secret.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable
from dataclasses import is_dataclass, replace
from functools import cache
from itertools import repeat
from os.path import commonprefix
from types import NoneType
from typing import Any, TypeVar, get_args, get_type_hints
from urllib.parse import quote, quote_plus, unquote, urlsplit

from keepstep.protocol.report import Identifier

MIN_BYTES = 6  # shorter values occur in any text
LONG_BYTES = 16  # names of programs and databases are shorter
STARS = b"***"
T = TypeVar("T")


class SecretMask:
    """Masks ``values``, each line of them, and passwords in URLs.

    ``doubtful`` values may not be secret, so only long ones are masked.
    """

    def __init__(self, values: Iterable[str], doubtful: Iterable[str] = ()) -> None:
        self._secrets: list[bytes] = []
        self.add(values, doubtful)

    def add(self, values: Iterable[str], doubtful: Iterable[str] = ()) -> None:
        spelled = {s for value in values for s in _spellings(value) if len(s) >= MIN_BYTES}
        spelled |= {s for value in doubtful for s in _spellings(value) if len(s) >= LONG_BYTES}
        self._secrets = sorted(spelled.union(self._secrets), key=lambda s: (-len(s), s))

    def __bool__(self) -> bool:
        return bool(self._secrets)

    def _pattern(self, data: bytes) -> re.Pattern[bytes] | None:
        """Return a pattern of the values in ``data``, longest first.

        Searching for each value is much faster than one pattern of all.
        """
        found = [secret for secret in self._secrets if secret in data]
        return re.compile(b"|".join(map(re.escape, found))) if found else None

    def data(self, data: bytes) -> bytes:
        pattern = self._pattern(data)
        return data if pattern is None else pattern.sub(STARS, data)

    def text(self, text: str) -> str:
        """Mask text, and keep lone surrogates as they are."""
        return (
            text
            if not self._secrets
            else self.data(text.encode("utf-8", "surrogatepass")).decode("utf-8", "surrogatepass")
        )

    def message(self, message: T) -> T:
        """Mask every string in a message dataclass, except those declared as Identifier."""
        masked: T = message if not self._secrets else self._masked(message, type(message))
        return masked

    def _masked(self, item: Any, declared: Any) -> Any:
        """``declared`` is the annotated type, because at runtime an Identifier is a plain
        string.
        """
        inner = get_args(declared)
        if NoneType in inner:
            return item if item is None else self._masked(item, inner[0])
        if type(item) is str:  # not an enum, which holds no user text
            return item if declared == Identifier else self.text(item)
        if is_dataclass(item) and not isinstance(item, type):
            return replace(
                item,
                **{
                    name: self._masked(getattr(item, name), kind)
                    for name, kind in _declared_types(type(item)).items()
                },
            )
        if isinstance(item, dict):
            return {
                self._masked(key, inner[0]): self._masked(value, inner[1])
                for key, value in item.items()
            }
        if isinstance(item, tuple):
            kinds = repeat(inner[0]) if inner[-1] is Ellipsis else inner
            return tuple(map(self._masked, item, kinds))
        return item

    def safe(self, data: bytes) -> int:
        """Return how many bytes can be masked now. The rest may be the start of a secret."""
        end = len(data) - max((_partial_match(data, secret) for secret in self._secrets), default=0)
        pattern = self._pattern(data) if end < len(data) else None
        if pattern is not None:
            for found in pattern.finditer(data):
                if found.start() < end < found.end():
                    return found.end()
        return end


class StreamMasker:
    """Masks a stream that arrives in chunks."""

    def __init__(self, mask: SecretMask) -> None:
        self._mask = mask
        self._held = b""

    def feed(self, data: bytes) -> bytes:
        """Return the masked bytes that are complete, and hold back the rest."""
        if not self._mask:
            return data
        seen = self._held + data
        end = self._mask.safe(seen)
        self._held = seen[end:]
        return self._mask.data(seen[:end])

    @property
    def rest(self) -> bytes:
        """The bytes held back, in a form that can be shown: the start of a secret is masked too."""
        return STARS if len(self._held) >= MIN_BYTES else self._held

    def end(self) -> bytes:
        rest = self.rest
        self._held = b""
        return rest


class EchoStreamMasker(StreamMasker):
    """Masks the stream of a terminal, where a typed key must appear at once.

    It holds back the start of a secret only from MIN_BYTES on.
    """

    _shown = b""  # of the bytes that are held back

    def feed(self, data: bytes) -> bytes:
        done = super().feed(data)
        early = (
            self._held
            if len(self._held) < MIN_BYTES
            else self._shown[len(done) :]
            if self._shown.startswith(done)
            else b""
        )
        return self._new(done + early, early)

    def end(self) -> bytes:
        return self._new(super().end(), b"")

    def _new(self, text: bytes, early: bytes) -> bytes:
        # (these are not paths).
        known, self._shown = len(commonprefix([self._shown, text])), early  # noqa: RUF071
        return text[known:]


@cache
def _declared_types(kind: type) -> dict[str, Any]:
    return get_type_hints(kind, include_extras=True)


def _parts(value: str) -> Iterable[str]:
    """Yield each line, and the password of a URL, because database drivers print it alone."""
    for line in value.splitlines():
        yield line.strip()
        try:
            password = urlsplit(line.strip()).password
        except ValueError:  # not a valid URL
            continue
        if password:
            yield from (password, unquote(password))


def _spellings(value: str) -> Iterable[bytes]:
    for text in {value, *_parts(value)}:
        if len(text.encode()) < MIN_BYTES:
            continue
        yield text.encode()
        yield repr(text)[1:-1].encode()
        yield ascii(text)[1:-1].encode()
        yield json.dumps(text)[1:-1].encode()
        yield json.dumps(text, ensure_ascii=False)[1:-1].encode()
        yield quote(text, safe="").encode()
        yield quote_plus(text).encode()
        yield base64.b64encode(text.encode()).rstrip(b"=")


def _partial_match(data: bytes, secret: bytes) -> int:
    """Return the length of the longest end of ``data`` that is the start, but not all, of
    ``secret``.
    """
    at = max(0, len(data) - len(secret) + 1)
    while (at := data.find(secret[0], at)) >= 0:
        if secret.startswith(data[at:]):
            return len(data) - at
        at += 1
    return 0
