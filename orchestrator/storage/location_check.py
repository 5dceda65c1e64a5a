"""Checks that a server uses the storage in which its database's jobs have their files.

Otherwise it would fail all jobs for good. The first server writes a marker file to its storage.
When you move the files, the marker moves with them.

The marker is the empty file ``installations/<id>``, where the id is that of the database. A storage
without it is another storage, or a mount point with nothing mounted.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from keepstep.client.errors import SettingsError
from orchestrator.jobs.store.sql_store import SqlStore
from workers.storage.folders import open_folder

_log = logging.getLogger(__name__)
MARKERS_FOLDER = "installations"


def require_home(store: SqlStore, url: str, warn: Callable[[str], None] = _log.warning) -> None:
    """Record ``url`` as the jobs' storage, if that is safe.

    Raises SettingsError if active jobs have their files in other storage than ``url``.
    """
    recorded_url = store.storage()
    if recorded_url is None:
        _adopt_storage(store, url)
    elif recorded_url != url:
        _switch_storage(store, recorded_url, url, warn)


def require_files(store: SqlStore, url: str) -> None:
    """Check that ``url`` holds the jobs' files, and record it as their storage.

    Raises SettingsError if ``url`` is the recorded storage but has no marker: an unmounted share
    would look as if all jobs were deleted. Also raises it if active jobs have their files in other
    storage than ``url``.
    """
    mark = store.installation()
    if store.storage() == url and not _still_has_marker(url, mark):
        raise SettingsError(
            f"{url} does not hold the files of this database's jobs; put them back first, "
            f"or create an empty file {url}/{MARKERS_FOLDER}/{mark} to continue without them",
            field="storage",
        )
    require_home(store, url)


def require_marker(store: SqlStore, url: str) -> None:
    """Raise OSError if ``url`` has lost its marker, as a bare mount point has."""
    mark = store.installation()
    # Expect a marker only if the database has recorded this storage, which it does once the marker
    # exists.
    if store.storage() == url and not _has_marker(url, mark):
        raise OSError(
            f"{url} is probably not mounted. Mount it. "
            f"If its files were deleted, create an empty file {url}/{MARKERS_FOLDER}/{mark}"
        )


def _adopt_storage(store: SqlStore, url: str) -> None:
    """Mark ``url`` as this database's storage. If it is unavailable, the next start tries again."""
    try:
        open_folder(url).child(MARKERS_FOLDER).write(store.installation(), [])
    except Exception as error:  # storage drivers raise anything
        _log.warning(
            "storage: cannot write a marker file to %s; the next start tries again: %s", url, error
        )
    else:
        store.set_storage(url, before=None)


def _switch_storage(store: SqlStore, old_url: str, url: str, warn: Callable[[str], None]) -> None:
    """Record ``url`` as the storage in place of ``old_url``.

    Raises SettingsError if the files did not move there, and active jobs need them.
    """
    mark = store.installation()
    try:
        marked = _has_marker(url, mark)
    except Exception as error:
        raise SettingsError(
            f"cannot check whether {url} holds the files of this database's jobs: {error}",
            field="storage",
        ) from error
    # If the old storage has lost its marker, the files were moved, so the stored URLs of
    # checkpoints must follow. If both have one, the old URLs still work.
    if marked:
        were_files_moved = not _still_has_marker(old_url, mark)
        store.set_storage(url, before=old_url if were_files_moved else None)
        return
    # The new storage lacks our files. Accept it only if no job is active.
    open_jobs, _ = store.open_jobs()
    if open_jobs:
        raise SettingsError(
            f"active jobs have their files in {old_url}, not in {url}; "
            f"set KEEPSTEP_STORAGE={old_url}, or run `keepstep down` and move all its files "
            f"to {url}, "
            f"or create an empty file {url}/{MARKERS_FOLDER}/{mark} to continue without them",
            field="storage",
        )
    warn(
        f"storage: the files of earlier jobs stay in {old_url}, where this server does not look. "
        "To take them along, see docs/how-to/back-up-and-upgrade.md"
    )
    _adopt_storage(store, url)


def _has_marker(url: str, mark: str) -> bool:
    return open_folder(url).child(MARKERS_FOLDER).size(mark) is not None


def _still_has_marker(url: str, mark: str) -> bool:
    """Return whether the old storage still has the marker. Storage that is gone has none."""
    try:
        return _has_marker(url, mark)
    except Exception:
        return False
