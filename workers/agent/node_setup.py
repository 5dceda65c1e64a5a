"""Gets a node ready for its job: folders, code, runtime, inputs and a running launcher.

The folders lie in /dev/shm and /tmp, where a cleaner such as logind's RemoveIPC may strike.
"""

import asyncio
import contextlib
import os
from concurrent.futures import Future
from pathlib import Path

from keepstep.common.secrets import select_secret_values
from keepstep.protocol.reasons import EventReason
from workers.agent.isolation import IsolationResult
from workers.agent.node_context import NodeContext
from workers.agent.ranks.launcher_client import LauncherClient
from workers.agent.ranks.processes import RankProcesses
from workers.contract.messages import FailureClass
from workers.preparation.context import CannotPrepare, ChangedInput, PreparationContext, UnusableJob
from workers.preparation.node import prepare_node
from workers.preparation.runtime import NODE_RUNTIME, PreparedRuntime
from workers.preparation.scripts import explain_line_ends
from workers.preparation.working_dir import StorageRefused, prepare_working_dir, read_env_files
from workers.storage.folders import local_path
from workers.system.background import run_in_thread, start_thread
from workers.system.disks import is_in_memory
from workers.system.private_files import HeldFolders, make_private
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


PREPARE_PAUSES_S = (1.0, 4.0)  # between attempts to create the working directory


class NodeSetup:
    """Prepares the node, keeps a launcher running, and knows who is to blame if that fails."""

    def __init__(
        self,
        context: NodeContext,
        isolation: IsolationResult,
        preparation: PreparationContext,
        folders: NodeFolders,
        launcher: LauncherClient,
    ) -> None:
        self._context = context
        self._preparation = preparation
        self._folders = folders
        self._launcher = launcher
        self.working_dir: Path | None = None  # once the first launcher has started
        self.problem = isolation.problem
        self._problem_kind = FailureClass.INFRASTRUCTURE if self.problem else FailureClass.UNKNOWN
        self.user_refused = bool(isolation.problem) and not isolation.is_transient
        self.input_changed = False  # ``problem`` is a ChangedInput
        self.storage_refused = False  # ``problem`` is a StorageRefused
        self._checked_generation = 0  # the first one records the inputs
        self._input_check: Future[None] | None = None

    @property
    def problem_kind(self) -> FailureClass:
        """The class of ``problem``, or of the launcher's."""
        if self._launcher.problem and self._launcher.job_is_at_fault:
            return FailureClass.USER
        return self._problem_kind

    async def run(self) -> None:
        """Prepare the node and start the launcher, or set ``problem``."""
        if not self.problem and not self._launcher.problem:
            await self._prepare_with_retries()
        self._context.notify_change()

    async def _prepare_with_retries(self) -> None:
        """Try several times, because errors of disks, storage and package indexes may pass."""
        storage = self._context.storage
        for pause_s in (*PREPARE_PAUSES_S, None):
            # ``expects_owner`` means that the job has already claimed its folder in storage. Then
            # the folder must exist, so wait while it is not mounted or does not answer.
            if storage.expects_owner:
                await storage.reading.wait_until_passed()
            try:
                await self._prepare_once()
                return
            except Exception as error:  # storage libraries raise many types
                # Give up if the job itself is at fault, or after the last try, which has no pause.
                if isinstance(error, UnusableJob) or pause_s is None:
                    self._record_failure(error)
                    return
            await asyncio.sleep(pause_s)

    async def _prepare_once(self) -> None:
        """Unpack the job's code, build its runtime, and start the first launcher."""
        spec = self._context.spec
        self._folders.create()
        working_dir = await run_in_thread(
            prepare_working_dir,
            spec.storage_url,
            spec.job_id,
            spec.bundle_url,
            spec.outputs.values(),
        )
        if warning := await run_in_thread(explain_line_ends, spec.command, working_dir):
            self._context.notes.add(0, EventReason.MISCONFIGURED, warning)
        env_file_variables = await run_in_thread(read_env_files, spec.bundle_url)
        for mask in (self._context.mask, self._preparation.mask):
            mask.add(*select_secret_values(env_file_variables))
        # A job without a runtime of its own and without inputs just uses the node's Python.
        runtime = await self._build_runtime(working_dir) if spec.prepares else NODE_RUNTIME
        if caller := self._context.caller:
            runtime, working_dir = PreparedRuntime(python=caller.python), Path(caller.folder)
            self._context.mask.add(*select_secret_values(list(caller.variables.items())))
        elif spec.in_place:
            raise UnusableJob("in_place works only under `keepstep launch`; remove it from the job")
        # A cleaner of /tmp may have removed the folders during a long build. From now on, we hold
        # them against that.
        self._folders.create()
        self._folders.hold()
        self._launcher.start(runtime, working_dir)
        self.working_dir = working_dir

    async def _build_runtime(self, working_dir: Path) -> PreparedRuntime:
        """Build the job's runtime, and get its inputs."""
        context = self._context
        preparation = self._preparation
        preparation.work = working_dir
        # The job's first node resolves the package versions, and the other nodes wait for its
        # result.
        is_first = context.index == context.spec.active_indexes[0]
        runtime = await run_in_thread(prepare_node, preparation, is_first)
        # Pass the warnings of the preparation on to the user.
        for text in preparation.changed_inputs.values():
            context.notes.add(0, EventReason.NOTICE, text)
        if preparation.package_conflicts:
            context.notes.add(0, EventReason.NOTICE, preparation.package_conflicts)
        return runtime

    def check_inputs(self, generation: int) -> None:
        """Begin to compare the inputs with those of the first start, once for each restart.

        No rank waits for that. Only the first node does it, to spare the file server.
        """
        is_busy = self._input_check is not None and not self._input_check.done()
        is_due = generation > self._checked_generation and 0 in self._context.all_ranks
        if self._context.spec.inputs and is_due and not is_busy:
            self._checked_generation = generation
            self._input_check = start_thread(self._report_changed_inputs)

    def _report_changed_inputs(self) -> None:
        # Imported late, because most jobs have no inputs.
        from workers.preparation.inputs import find_input_change

        for job_input in self._context.spec.inputs:
            with contextlib.suppress(Exception):  # don't report an outage as a change
                if change := find_input_change(self._preparation, job_input):
                    self._context.notes.add_once(0, *change)

    def _record_failure(self, error: Exception) -> None:
        self.input_changed = isinstance(error, ChangedInput)
        self.storage_refused = isinstance(error, StorageRefused)
        is_user_error = isinstance(error, UnusableJob)
        self._problem_kind = FailureClass.USER if is_user_error else FailureClass.INFRASTRUCTURE
        # The message of a CannotPrepare gives the reason. Any other error needs its type too.
        is_explained = isinstance(error, CannotPrepare)
        self.problem = str(error) if is_explained else f"{type(error).__name__}: {error}"

    def blame_node(self, problem: str) -> None:
        """Report that a fault of this node keeps ranks from starting."""
        self._problem_kind = FailureClass.INFRASTRUCTURE
        self._launcher.give_up(problem)

    async def replace_exited_launcher(self) -> None:
        """Start a new launcher if the last one has exited, unless we have given up on it."""
        if self.working_dir is None or self._context.is_closed:
            return
        if self._launcher.is_alive or self._launcher.problem:
            return
        # The agent may close while we wait for storage, so check that again.
        if not await self.reaches_working_dir() or self._context.is_closed:
            return
        try:
            self._folders.create()
            self._launcher.start(self._launcher.runtime, self.working_dir)
        except OSError as error:
            self._launcher.give_up(f"cannot start the job's Python: {error}")

    async def reaches_working_dir(self) -> bool:
        """Return whether the working directory is usable. With an object store, it is local."""
        storage = self._context.storage
        return not storage.is_local or await storage.reading.passes()
