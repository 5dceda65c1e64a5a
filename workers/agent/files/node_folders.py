"""A job's folders in /dev/shm and /tmp, where a cleaner such as logind's RemoveIPC may strike."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from workers.agent.node_context import NodeContext
from workers.agent.ranks.processes import RankProcesses
from workers.storage.folders import local_path
from workers.system.disks import is_in_memory
from workers.system.held_folders import HeldFolders
from workers.system.private_files import make_private
from workers.system.processes import LINKS, USERS_TMP, make_folders, temporary_folder
from workers.system.unix_users import user_folder


class NodeFolders:
    """Creates the node's folders, holds them against cleaners, and notices a cleaning."""

    def __init__(self, context: NodeContext, ranks: RankProcesses) -> None:
        self._context = context
        self._ranks = ranks
        self._tmp_root = temporary_folder(context.mark).parent
        self._held_folders = HeldFolders()

    def create(self) -> None:
        """Create the node's folders if they are gone. Raises RuntimeError in a closed agent."""
        if self._context.is_closed:
            raise RuntimeError("this agent is closed and starts nothing any more")
        self._claim_roots()
        make_folders(self._context.mark)
        make_private(self._context.tmp)
        if not is_in_memory(self._context.tmp):
            with contextlib.suppress(FileExistsError):
                self._context.shm_files.disk().symlink_to(self._context.tmp)

    def hold(self) -> None:
        """Keep the job's folders open and locked, so that systemd-tmpfiles skips them.

        The open descriptors also show when another cleaner has removed a folder.
        """
        shm = self._context.shm
        tmp = self._context.tmp
        self._held_folders.hold(
            shm, shm.parent, tmp, self._tmp_root, user_folder(USERS_TMP), user_folder(LINKS)
        )

    def close(self) -> None:
        self._held_folders.release()

    def _claim_roots(self) -> None:
        """Make sure that the job's folders in /dev/shm and /tmp are ours.

        Raises OSError; PermissionError if another user has one.
        """
        make_private(self._context.shm.parent)
        make_private(self._tmp_root)
        # With an object store, the job's working directory is among the temporary files too.
        if not self._context.storage.is_local:
            make_private(self._context.home.parent)
        inputs = self._context.spec.inputs
        has_remote_input = any(local_path(job_input.url) is None for job_input in inputs)
        # LINKS holds the links to this node's copies of such inputs.
        if has_remote_input:
            make_private(user_folder(LINKS))

    def list_cleaned(self) -> list[Path]:
        """Return the held folders and the status pages of running ranks that are gone."""
        pages = [page for page in self._ranks.list_status_pages() if not os.path.lexists(page)]
        # A script may remove its own TMPDIR. The next start of the ranks creates it again.
        folders = [path for path in self._held_folders.list_removed() if path != self._context.tmp]
        return folders + pages
