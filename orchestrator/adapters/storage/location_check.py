"""Checks that a server uses the storage in which its database's jobs have their files.

Otherwise it would fail all jobs for good. The first server writes a marker file to its storage.
When you move the files, the marker moves with them.
"""

from __future__ import annotations

import logging

from keepstep.client.errors import SettingsError
from orchestrator.adapters.db.store import SqlStore
from workers.storage.folders import open_folder

_log = logging.getLogger(__name__)
MARKS = "installations"


def require_home(store: SqlStore, url: str) -> None:
    """Record ``url`` as the jobs' storage, if that is safe.

    Raises SettingsError if active jobs have their files in other storage than ``url``.
    """
    known = store.storage()
    if known is None:
        _adopt(store, url)
    elif known != url:
        _change(store, known, url)


def require_files(store: SqlStore, url: str) -> None:
    """Like ``require_home``, but also if the URL is the same: an unmounted share would look as if
    all jobs were deleted.
    """
    mark = store.installation()
    if store.storage() == url and not _still_has_marker(url, mark):
        raise SettingsError(
            f"storage: {url} does not hold the files of this database's jobs; put them back first, "
            f"or create an empty file {url}/{MARKS}/{mark} to continue without them"
        )
    require_home(store, url)


def require_marker(store: SqlStore, url: str) -> None:
    """Raise OSError if ``url`` has lost its marker, as a bare mount point has."""
    mark = store.installation()
    if store.storage() == url and not _has_marker(url, mark):
        raise OSError(
            f"{url} is probably not mounted. Mount it. "
            f"If its files were deleted, create an empty file {url}/{MARKS}/{mark}"
        )


def _adopt(store: SqlStore, url: str) -> None:
    """Mark ``url`` as this database's storage. If it is unavailable, the next start tries again."""
    try:
        open_folder(url).child(MARKS).write(store.installation(), [])
    except Exception as error:  # storage drivers raise anything
        _log.warning(
            "storage: cannot write a marker file to %s; the next start tries again: %s", url, error
        )
    else:
        store.set_storage(url, None)


def _change(store: SqlStore, known: str, url: str) -> None:
    mark = store.installation()
    try:
        marked = _has_marker(url, mark)
    except Exception as error:
        raise SettingsError(
            f"storage: cannot check whether {url} holds the files of this database's jobs: {error}"
        ) from error
    if marked:
        store.set_storage(url, None if _still_has_marker(known, mark) else known)
        return
    if store.open_jobs()[0] or store.sets.open():
        raise SettingsError(
            f"storage: active jobs have their files in {known}, not in {url}; "
            f"set KEEPSTEP_STORAGE={known}, or move all its files to {url}, "
            f"or create an empty file {url}/{MARKS}/{mark} to continue without them"
        )
    _log.warning("storage: files of ended jobs are in %s, which this server does not use", known)
    _adopt(store, url)


def _has_marker(url: str, mark: str) -> bool:
    return open_folder(url).child(MARKS).size(mark) is not None


def _still_has_marker(url: str, mark: str) -> bool:
    """Return whether the old storage still has the marker. Storage that is gone has none."""
    try:
        return _has_marker(url, mark)
    except Exception:
        return False
