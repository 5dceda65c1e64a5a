"""The checksum XXH3 with 64 bits, also in an interpreter that lacks the package ``xxhash``.

A job's command may start any interpreter. It cannot import an extension that was built for another
version of Python, but it can call the C functions in that file, at the same speed.
"""

from __future__ import annotations

import ctypes
import os
import sys
from functools import cache
from typing import TYPE_CHECKING, Any

LIBRARY_VARIABLE = "KEEPSTEP_XXHASH"


def export_library() -> None:
    """Tell the interpreters that this process starts where its own ``xxhash`` has its C code."""
    package = sys.modules.get("xxhash")
    extension = package and sys.modules.get(package.xxh3_64_digest.__module__)
    if extension and extension.__file__:
        os.environ[LIBRARY_VARIABLE] = extension.__file__


@cache
def _load_library() -> ctypes.CDLL:
    """Raises OSError or AttributeError if this interpreter cannot use the job's library."""
    library = ctypes.CDLL(os.environ.get(LIBRARY_VARIABLE, "libxxhash.so.0"))
    library.XXH3_createState.restype = ctypes.c_void_p
    library.XXH3_64bits_digest.restype = ctypes.c_uint64
    return library


class CtypesXxh3:
    """Stands in for ``xxhash.xxh3_64``. It takes any contiguous buffer."""

    def __init__(self, data: Any = b"") -> None:
        self._library = _load_library()
        self._state = ctypes.c_void_p(self._library.XXH3_createState())
        self.reset()
        self.update(data)

    def __del__(self) -> None:
        self._library.XXH3_freeState(self._state)

    def reset(self) -> None:
        self._library.XXH3_64bits_reset(self._state)

    def update(self, data: Any) -> None:
        import numpy as np  # ctypes cannot take the address of a read-only buffer

        view = np.frombuffer(data.encode() if isinstance(data, str) else data, np.uint8)
        address = ctypes.c_void_p(view.ctypes.data)
        self._library.XXH3_64bits_update(self._state, address, ctypes.c_size_t(view.size))

    def intdigest(self) -> int:
        return int(self._library.XXH3_64bits_digest(self._state))

    def digest(self) -> bytes:
        return self.intdigest().to_bytes(8, "big")

    def hexdigest(self) -> str:
        return self.digest().hex()


if TYPE_CHECKING:
    from xxhash import xxh3_64 as Xxh3
else:
    try:
        from xxhash import xxh3_64 as Xxh3
    except ImportError:
        _load_library()
        Xxh3 = CtypesXxh3

__all__ = ["Xxh3", "export_library"]
