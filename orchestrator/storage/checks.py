"""Checks that the server and its nodes use the storage in which the jobs have their files.

A server with another storage would fail all jobs for good. So the first server writes a marker: the
empty file ``installations/<id>``, where the id is that of the database. When you move the files,
the marker moves with them. A storage without it is another storage, or a mount point with nothing
mounted.

A node proves that it shares the storage by an exchange of two files. See
``workers.health.storage_proof``.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from keepstep.client.errors import SettingsError
from orchestrator.errors import Unavailable
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.node import Node
from orchestrator.nodes.model.records import SHARED_STORAGE_CHECK
from workers.contract.health import CheckResult, CheckStatus
from workers.health.storage_proof import FULL, StorageUnusable, challenge_peer, require_writable
from workers.storage.folders import local_path, open_folder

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


@dataclass(frozen=True)
class SharedStorageCheck:
    """Checks that nodes on other machines share the storage at ``url``.

    ``ask``: takes a node's id, the URL and a nonce, and returns that node's ``respond``.
    ``is_built_in``: the nodes at the head's address are the server's own processes.
    """

    url: str
    ask: Callable[[str, str, str], str | None]
    is_built_in: bool

    def find_remote_names(self, nodes: Sequence[Node]) -> set[str]:
        """Return the names of the nodes that need this check."""
        own_addresses = {"127.0.0.1", "::1"}
        own_addresses.update(node.address for node in nodes if node.head and self.is_built_in)
        return {node.name for node in nodes if node.address not in own_addresses}

    def run(self, node_id: str) -> CheckResult:
        """Challenge one worker, and wait for it. The check is skipped if it is not to blame."""
        result = partial(CheckResult, SHARED_STORAGE_CHECK)
        try:
            why = challenge_node(self.url, partial(self.ask, node_id, self.url))
        except (StorageUnusable, Unavailable) as error:
            return result(CheckStatus.SKIPPED, f"cannot test {self.url} now: {error}")
        if why is None:
            return result(CheckStatus.PASSED, f"{self.url} is shared with the server")
        # The nodes of a user's own cluster may lack a bucket's login, because jobs can bring one.
        is_required = self.is_built_in or local_path(self.url) is not None
        message = f"The storage {self.url} is not shared with this machine ({why})."
        return result(CheckStatus.FAILED if is_required else CheckStatus.SKIPPED, message)


def challenge_node(url: str, ask: Callable[[str], str | None]) -> str | None:
    """Return why a node failed to prove that it shares the storage, or None if it passed.

    ``ask`` sends a nonce to the node, and returns the node's problem or None. The node is blamed
    only if the storage works for the server. Otherwise this raises StorageUnusable. It also raises
    what ``ask`` raises.
    """
    why = challenge_peer(url, ask)
    if why is not None:
        # With a full disk, the node has found our file and only failed to write its reply.
        if why == FULL:
            raise StorageUnusable(FULL)
        # Raise instead if the server cannot write there now: the storage is a bare mount point, or
        # an outage began during the challenge.
        require_writable(f"{url.rstrip('/')}/{MARKERS_FOLDER}")
    return why
