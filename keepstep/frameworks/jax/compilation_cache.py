"""The job's compilation cache, so that a restart does not compile again.

JAX's own cache does not suit ranks that get killed. It writes entries in place and never replaces a
torn one. And only rank 0 writes, although the entries differ by rank on CPUs, and nodes may not
share a folder.
"""

from __future__ import annotations

import contextlib
import os
import uuid
import warnings
import zlib
from pathlib import Path
from typing import Any

import jax

from keepstep.patches.jax import COMPILE_CACHE
from keepstep.protocol.node_files import write_atomically

MAX_BYTES = 2 << 30  # a script with ever new shapes must not fill the storage
CHECKSUM_BYTES = 4


class CompilationCache:
    """One file per entry, which appears whole or not at all.

    It starts with a checksum, because JAX's zstd format has none.
    """

    def __init__(self, folder: Path, max_bytes: int = MAX_BYTES, writers: int = 1) -> None:
        self._path = folder  # JAX reads this attribute
        self._max_bytes = max_bytes
        self._writers = writers
        # This process's share of the bytes that were free at its first write.
        self._bytes_left: int | None = None

    def get(self, key: str) -> bytes | None:
        """Return an entry; None if it is missing or damaged."""
        try:
            stored = (self._path / key).read_bytes()
        except OSError:
            return None
        value = stored[CHECKSUM_BYTES:]
        return value if stored.startswith(_checksum(value)) else None

    def put(self, key: str, value: bytes) -> None:
        """Add or replace an entry, unless the cache is full. Raises OSError."""
        value = _checksum(value) + value
        self._path.mkdir(exist_ok=True)
        # Measure the folder only once. The free bytes are divided among all processes that write
        # different entries, so that together they keep the limit.
        if self._bytes_left is None:
            free_bytes = self._max_bytes
            for path in self._path.iterdir():
                with contextlib.suppress(FileNotFoundError):  # another rank has just renamed it
                    free_bytes -= path.stat().st_size
            self._bytes_left = free_bytes // self._writers
        if len(value) > self._bytes_left:
            return
        # The draft has a unique name, because several ranks may write the same key at once.
        draft = self._path / f".{uuid.uuid4().hex}"
        try:
            write_atomically(self._path / key, value, draft=draft)
            self._bytes_left -= len(value)
        finally:
            draft.unlink(missing_ok=True)


def _checksum(value: bytes) -> bytes:
    return zlib.crc32(value).to_bytes(CHECKSUM_BYTES, "big")


def use_job_cache() -> None:
    """Cache all compiled functions in the job's folder, unless the user has chosen another one.

    We replace JAX's file cache with ``CompilationCache``, and let every rank write to it. Both
    wrappers check the folder again at each call, because the script may choose its own later.
    """
    folder = os.environ.get("KEEPSTEP_CACHE_DIR")
    if not folder or jax.config.jax_compilation_cache_dir:
        return
    COMPILE_CACHE.check(jax=jax)

    def get_file_cache(open_cache: Any, path: str) -> Any:
        if path != folder:  # the script has chosen its own
            return open_cache(path)
        # On CPUs, each rank has other entries. On GPUs, all write the same ones.
        writers = jax.process_count() if jax.default_backend() == "cpu" else 1
        return CompilationCache(Path(path), writers=writers), path

    def write(original: Any, *args: Any, **options: Any) -> None:
        chosen = _write_on_any_rank if jax.config.jax_compilation_cache_dir == folder else original
        chosen(*args, **options)

    COMPILE_CACHE.wrap(jax._src.compilation_cache, get_file_cache=get_file_cache)
    COMPILE_CACHE.wrap(jax._src.compiler, _cache_write=write)
    jax.config.update("jax_compilation_cache_dir", folder)


def _write_on_any_rank(
    key: str, seconds: float, name: str, backend: Any, executable: Any, host_callbacks: Any = ()
) -> None:
    """Stand in for JAX's ``_cache_write``, which writes a compiled program only on rank 0."""
    # Do not cache a program that calls back into Python, because the callbacks' addresses are valid
    # in this process only. Newer versions of JAX bind the callbacks on loading instead.
    if host_callbacks:
        return
    try:
        jax._src.compilation_cache.put_executable_and_time(
            key, name, executable, backend, int(seconds)
        )
    except Exception as error:
        warnings.warn(
            f"keepstep: Cannot cache {name} ({error}). A restart will compile it again",
            stacklevel=1,
        )
