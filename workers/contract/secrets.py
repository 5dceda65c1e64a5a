"""Carries a job's secrets to its ranks without exposing them by accident.

Printing, logging and pickling never show the values. This is not encryption: whoever can read the
memory of Ray's processes can read them.
"""

import json
import os
from collections.abc import Mapping


class Secrets:
    """A job's secrets, whose ``repr`` shows only their names.

    ``values``: environment variables for the ranks.
    """

    __slots__ = ("values",)

    def __init__(self, values: Mapping[str, str] | None = None) -> None:
        self.values: Mapping[str, str] = dict(values or {})

    def __bool__(self) -> bool:
        return bool(self.values)

    def __repr__(self) -> str:
        return f"Secrets({', '.join(self.values)})"

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the values XORed with random bytes, so that the pickle does not show them."""
        plaintext = json.dumps(self.values).encode()
        pad = os.urandom(len(plaintext))
        return _unwrapped, (_xor(plaintext, pad), pad)


def _unwrapped(wrapped: bytes, pad: bytes) -> Secrets:
    """Unpickle ``Secrets``: the reverse of its ``__reduce__``."""
    return Secrets(json.loads(_xor(wrapped, pad)))


def _xor(one: bytes, other: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(one, other, strict=True))
