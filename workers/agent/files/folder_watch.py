"""Notices that a cleaner, such as logind's RemoveIPC, has emptied folders in /dev/shm or /tmp.

A removed file lives on while a process has it mapped. So each owner brings its own files back:
ranks their snapshots, the agent the rest.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from pathlib import Path

from keepstep.reasons import EventReason
from workers.agent.node_context import NodeContext
from workers.agent.ranks.launcher_client import LauncherClient
from workers.agent.ranks.processes import RankProcesses
from workers.policy.model.group import ONE_CLEANING_S
from workers.storage.folders import local_path
from workers.system.held_folders import HeldFolders
from workers.system.private_files import make_private
from workers.system.processes import LINKS, USERS_TMP, make_folders, temporary_folder
from workers.system.unix_users import user_folder

CLEANED_MESSAGE = (
    "Something removed files of this job from {folder} on node {node}, "
    "and perhaps on others. {effect}. "
    "Set RemoveIPC=no in /etc/systemd/logind.conf, and keep cleanup scripts out of that folder"
)
EFFECT_OF_REPAIR = (
    "KeepStep writes its own files again, and running ranks lose no step. "
    "Your script's temporary files may be gone"
)
EFFECT_OF_RESTART = (
    "The job's container cannot see the new folder, so its ranks restart from another node's "
    "memory or from a checkpoint"
)


class FolderWatch:
    """Creates the node's folders, holds them against cleaners, and notices a cleaning."""

    def __init__(
        self, context: NodeContext, launcher: LauncherClient, ranks: RankProcesses, node: str
    ) -> None:
        self._context = context
        self._launcher = launcher
        self._ranks = ranks
        self._node_label = node
        self._shm_files = context.shm_files
        self._tmp_root = temporary_folder(context.mark).parent
        self._held_folders = HeldFolders()
        self._reported_at = -math.inf

    def create(self) -> None:
        """Create the node's folders if they are gone. Raises RuntimeError in a closed agent."""
        if self._context.is_closed:
            raise RuntimeError("this agent is closed and starts nothing any more")
        self.claim_roots()
        make_folders(self._context.mark)
        make_private(self._context.tmp)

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

    def claim_roots(self) -> None:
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

    async def guard_roots(self) -> None:
        """Kill the ranks if another user has taken one of the job's folders.

        Otherwise they would use that user's files. The next start of the launcher then fails, and
        names the folder.
        """
        with contextlib.suppress(OSError):
            try:
                self.claim_roots()
            except PermissionError:
                await self._launcher.kill()

    def find_cleaned(self, *expected: Path) -> Path | None:
        """Return the folder that is gone or lacks files. Return None if all is in place.

        ``expected``: files that must be in shared memory, besides the ranks' status pages.
        """
        ranks = self._ranks
        removed = self._held_folders.list_removed()
        lacks_files = not all(map(os.path.lexists, (*expected, *ranks.list_status_pages())))
        if (
            self._context.shm in removed
            or lacks_files
            # A rank creates this file when it finds that its snapshots were removed.
            or os.path.lexists(self._shm_files.slots_replaced())
        ):
            return self._context.shm
        return self._context.tmp if self._context.tmp in removed else None

    async def finish_repair(self, folder: Path) -> None:
        """Reconnect the ranks to the new folders, and tell the user that ``folder`` was cleaned.

        Usually the ranks go on. If they run in a container that cannot see the new folder, we kill
        the launcher, so that they restart in a new container.
        """
        ranks = self._ranks
        # A container still sees the removed folder that it has mounted, and not the new one.
        has_lost_mount = (
            self._context.spec.in_container
            and self._context.shm.parent in self._held_folders.list_removed()
        )
        # Only running ranks that report no steps can go on without the folder in shared memory. If
        # none is running, the next ranks would start in this container, so it must go too.
        must_restart = has_lost_mount and (
            not ranks.living or any(report.reports_steps for report in ranks.reports())
        )
        self.hold()  # only now, because it forgets which folders were removed
        ranks.link_status_pages()
        # Remove the ranks' notice of the cleaning, so that it does not start another repair.
        with contextlib.suppress(OSError):
            self._shm_files.slots_replaced().unlink()
        is_new_cleaning = time.monotonic() - self._reported_at > ONE_CLEANING_S
        if is_new_cleaning:
            text = CLEANED_MESSAGE.format(
                folder=folder.parent,
                node=self._node_label,
                effect=EFFECT_OF_RESTART if must_restart else EFFECT_OF_REPAIR,
            )
            self._context.notes.add(0, EventReason.FOLDERS_CLEANED, text)
        self._reported_at = time.monotonic()
        if must_restart:
            await self._launcher.kill()
