"""The checksum XXH3 with 64 bits, also in an interpreter that lacks the package ``xxhash``.

A job's command may start any interpreter. The job's own package fits only the same version of
Python, so others call the system's C library.
"""

from __future__ import annotations

import ctypes
import sys
from functools import cache
from typing import TYPE_CHECKING, Any, cast

LIBRARY = "libxxhash.so.0"
_FIRST_STABLE_VERSION = 800  # before 0.8.0, XXH3 gave other checksums


@cache
def load_system_library() -> ctypes.CDLL | None:
    """Return the system's xxHash library, or None if it has none with today's XXH3."""
    try:
        library = ctypes.CDLL(LIBRARY)
    except OSError:
        return None
    if library.XXH_versionNumber() < _FIRST_STABLE_VERSION:
        return None
    library.XXH3_createState.restype = ctypes.c_void_p
    library.XXH3_64bits_digest.restype = ctypes.c_uint64
    return library


class CtypesXxh3:
    """Stands in for ``xxhash.xxh3_64``. It takes any contiguous buffer."""

    def __init__(self, data: Any = b"") -> None:
        self._library = cast("ctypes.CDLL", load_system_library())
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
        # Only the dispatching variant uses AVX, and only some builds have it.
        update = getattr(self._library, "XXH3_64bits_update_dispatch", None)
        update = update or self._library.XXH3_64bits_update
        update(self._state, address, ctypes.c_size_t(view.size))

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
        if load_system_library() is None:
            raise ImportError(
                f"KeepStep needs the package xxhash in {sys.executable}, or {LIBRARY} from "
                "version 0.8 on this machine. Add xxhash to that environment's packages",
                name="xxhash",
            ) from None
        Xxh3 = CtypesXxh3

__all__ = ["Xxh3", "load_system_library"]
