"""The checksum XXH3 with 64 bits, also in an interpreter that lacks the package ``xxhash``.

A job's command may start any interpreter. The job's own package fits only the same version of
Python, so others call the C functions: in the system's library, or else in the package that
was installed with KeepStep.
"""

from __future__ import annotations

import ctypes
import os
import sys
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

LIBRARY = "libxxhash.so.0"
_FIRST_STABLE_VERSION = 800  # before 0.8.0, XXH3 gave other checksums


@cache
def load_system_library() -> ctypes.CDLL | None:
    """Return the system's xxHash library, or None if it has none with today's XXH3."""
    try:
        return _declare_functions(ctypes.CDLL(LIBRARY))
    except OSError:
        return None


def load_extension(install_folder: Path) -> ctypes.CDLL | None:
    """Return the extension module of the package ``xxhash`` as a C library, or None.

    It is for another version of Python, and refers to functions that this one may lack. Its own C
    functions call none of those, so lazy binding works. ``CDLL`` always binds at once.
    """
    dlopen = ctypes.CDLL(None).dlopen
    dlopen.restype = ctypes.c_void_p
    for path in install_folder.glob("xxhash/_xxhash.*.so"):
        if handle := dlopen(bytes(path), os.RTLD_LAZY):
            return _declare_functions(ctypes.CDLL(str(path), handle=handle))
    return None


@cache
def _load_library() -> ctypes.CDLL | None:
    return load_system_library() or load_extension(Path(__file__).parents[2])


def _declare_functions(library: ctypes.CDLL) -> ctypes.CDLL | None:
    if getattr(library, "XXH_versionNumber", int)() < _FIRST_STABLE_VERSION:
        return None
    library.XXH3_createState.restype = ctypes.c_void_p
    library.XXH3_64bits_digest.restype = ctypes.c_uint64
    return library


class CtypesXxh3:
    """Stands in for ``xxhash.xxh3_64``. It takes any contiguous buffer."""

    def __init__(self, data: Any = b"") -> None:
        self._library = cast("ctypes.CDLL", _load_library())
        self._state = ctypes.c_void_p(self._library.XXH3_createState())
        self.reset()
        self.update(data)

    def __del__(self) -> None:
        self._library.XXH3_freeState(self._state)

    def reset(self) -> None:
        self._library.XXH3_64bits_reset(self._state)

    def update(self, data: Any) -> None:
        address = view = data.encode() if isinstance(data, str) else data
        if not isinstance(view, bytes):  # a script without snapshots may lack NumPy
            import numpy as np  # ctypes cannot take the address of a read-only buffer

            view = np.frombuffer(view, np.uint8)
            address = ctypes.c_void_p(view.ctypes.data)
        # Only the dispatching variant uses AVX, and only some builds have it.
        update = getattr(self._library, "XXH3_64bits_update_dispatch", None)
        update = update or self._library.XXH3_64bits_update
        update(self._state, address, ctypes.c_size_t(len(view)))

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
        if _load_library() is None:
            raise ImportError(
                f"KeepStep needs the package xxhash in {sys.executable}, or {LIBRARY} from "
                "version 0.8 on this machine. Add xxhash to that environment's packages",
                name="xxhash",
            ) from None
        Xxh3 = CtypesXxh3

__all__ = ["Xxh3", "load_system_library"]
