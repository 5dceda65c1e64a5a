"""A recovery, as one node sees it. The coordinator orders each step:

1. ``stop`` ends the ranks, and lists the snapshots that they left.
2. ``adopt_active_nodes`` takes the node's new place, if nodes have left or joined.
3. ``open_rendezvous``, ``prepare_files`` and ``launch`` start the next generation.
4. ``fetch_state`` and ``allow_restore`` complete the state, if the new ranks wait for it.

Orders may repeat or overtake each other, so each step checks whether it still applies.

A *survey* lists the snapshots in the node's memory, and the coordinator chooses the state to
restore from those lists. A generation is *fenced* once it has a stop order.
"""

import asyncio
import time

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.protocol.report import Source
from workers.agent.parts import AgentParts
from workers.agent.ranks.gpu_memory import GpuOccupied
from workers.checkpoint.catalog import staged_name
from workers.contract.agent_messages import BrokenLink, LaunchOrder
from workers.contract.orders import (
    AdoptActiveNodes,
    FetchParts,
    LaunchRanks,
    OpenRendezvous,
    PrepareFiles,
)
from workers.logs.parts import RetentionSchedule, remove_old_logs
from workers.preparation.context import UnusableJob
from workers.preparation.working_dir import find_missing_files
from workers.system.background import BackgroundTasks, run_in_thread

LAUNCH_WAIT_S = 20.0  # for the job's files, and again for its GPUs; then the coordinator repeats it
NEXT_STORE_DELAY_S = 0.2  # from a launch until we open the next generation's store


class GenerationController:
    """Stops and launches the generations of one node, one at a time."""

    def __init__(self, parts: AgentParts, tasks: BackgroundTasks) -> None:
        self._parts = parts
        self._context = parts.context
        self._launcher = parts.launcher
        self._ranks = parts.ranks
        self._snapshots = parts.snapshots
        self._tasks = tasks
        self._lock = asyncio.Lock()  # serializes launch, stop and changes of the snapshots
        self._serves_store = FRAMEWORKS[parts.context.spec.framework].rendezvous_store
        self._log_retention = RetentionSchedule()
        self._trusted_hosts: tuple[str, ...] = ()  # of the newest launch
        self._adoption = AdoptActiveNodes((0, 0), (), ())  # the newest such order
        # The newest generation with a stop order. It must never start again.
        self.fenced_generation = parts.context.spec.first_generation - 1
        self.stuck_pids: list[int] = []  # processes that the last stop could not end
        self._killed_at = 0.0  # monotonic time of this generation's first stop
        # The broken link to a neighbor that made us end this generation.
        self.severed_link: BrokenLink | None = None
        # The files of ``success.files`` that the ranks did not write. None until we have checked.
        self.missing_files: tuple[str, ...] | None = None

    @property
    def is_stopped(self) -> bool:
        """Whether all ranks have ended, and their snapshots are listed."""
        return self._is_surveyed and not self._ranks.living

    @property
    def _is_surveyed(self) -> bool:
        return self._snapshots.survey.generation >= self._ranks.generation

    @property
    def stuck_s(self) -> float:
        """For how many seconds ``stuck_pids`` have survived SIGKILL."""
        return time.monotonic() - self._killed_at if self.stuck_pids else 0.0

    def is_current(self, generation: int) -> bool:
        """Return whether this agent has launched ``generation``, and no order has stopped it."""
        return generation == self._ranks.generation and generation > self.fenced_generation

    # stop

    async def stop(self, generation: int) -> None:
        """End all ranks up to ``generation``, and list the snapshots that they left."""
        storage = self._context.storage
        # The restart needs the shared disk, so begin to probe it now, once for each generation.
        if storage.is_local and generation > self.fenced_generation:
            storage.reading.start()
        async with self._lock:
            self.fenced_generation = max(self.fenced_generation, generation)
            if self._ranks.generation > generation:  # a later launch has overtaken this order
                return
            # If there is nothing to stop, an earlier agent may still have left files to upload.
            if self.is_stopped:
                self._parts.files.on_ranks_stopped(generation)
                if self.stuck_pids:  # they may have ended since
                    self.stuck_pids = await self._ranks.stop(generation)
                    self._context.notify_change()
            else:
                await self._stop_ranks(generation)

    async def _stop_ranks(self, generation: int) -> None:
        """Kill the ranks, begin to copy their last files, and list their snapshots."""
        self._snapshots.stop_transfers()
        self._killed_at = time.monotonic()
        self.stuck_pids = await self._ranks.stop(generation)
        # Start copying the files before the survey, which makes this node report "stopped". The
        # first such report then also tells the coordinator that it must wait for the files.
        self._parts.files.on_ranks_stopped(generation)
        # A process that has survived the kill runs no more code, and checksums guard the rest.
        await self._snapshots.take_survey(self._ranks.generation)
        self._context.notify_change()

    def stop_for_broken_link(self, link: BrokenLink) -> None:
        """Begin a stop without waiting for it, because the probes of links must go on."""
        if self._ranks.living and self.severed_link is None:
            self.severed_link = link
            self._tasks.start_quietly(self.stop(self._ranks.generation))

    # between generations

    async def survey_earlier_snapshots(self) -> None:
        """List what an earlier agent has left, if this one has not launched anything yet."""
        async with self._lock:
            if not self._is_surveyed and not self._ranks.reports():
                await self._snapshots.take_survey(self._ranks.generation)

    async def adopt_active_nodes(self, order: AdoptActiveNodes) -> None:
        """Take this node's place among the active nodes of the newest order.

        The node may get other ranks, so we drop what we have prepared for the old ones, and list
        the snapshots again. Nothing changes while ranks run.
        """
        context = self._context
        # Orders may arrive out of order. The ``stamp`` is the version of the coordinator's state.
        if order.stamp > self._adoption.stamp:
            self._adoption = order
        # Rank 0 may move to another node, and this agent may soon be removed.
        self._parts.recorder.flush_soon()
        async with self._lock:
            # ``lineup`` has the indexes of the active nodes, and ``newcomers`` describes those that
            # have joined since the group's start.
            places = (*context.spec.nodes, *self._adoption.newcomers)
            by_index = {place.index: place for place in places}
            nodes = tuple(by_index[index] for index in self._adoption.lineup)
            if nodes == context.spec.nodes or self._ranks.living:
                return
            self._snapshots.fetch.cancel()
            # The job has claimed its folder in storage. If the owner file is missing from now on,
            # the storage is not mounted.
            if order.owns_folder:
                context.storage.expects_owner = True
            await self._snapshots.staging.clear()
            context.adopt_active_nodes(nodes)
            self._snapshots.reset_for_new_ranks()
            await self._snapshots.take_survey(self._ranks.generation)
            context.notify_change()

    # launch

    async def open_rendezvous(self, order: OpenRendezvous) -> tuple[str, int, bool, str]:
        """Return where ranks meet: host, port, whether we serve a store there, and its secret.

        For some frameworks, our launcher serves the rendezvous store. For the others, we only
        reserve the port at which rank 0 will listen.
        """
        network = self._parts.network
        network.trust_hosts(order.hosts)  # now, because other nodes may launch before this one
        if self._serves_store:
            port = await self._launcher.stores.open(order.generation, network.address)
            return network.address, port, True, self._launcher.stores.secret
        port = self._ranks.master_port.reserve(order.generation, network.address, 1)[0]
        return network.address, port, False, ""

    async def prepare_files(self, order: PrepareFiles) -> tuple[str, ...] | None:
        """Get the script's files ready, and return the arguments with which it resumes.

        Return None if the node is not ready, so that the coordinator calls again.
        """
        if not await self._can_reach_files():
            return None
        is_outdated = (
            order.generation <= self.fenced_generation or order.generation < self._ranks.generation
        )
        if is_outdated or not self._launcher.ready:
            return None
        # With an object store and nothing to choose or inherit, no other node depends on our files.
        # So answer at once. ``launch`` still prepares them.
        if not self._context.storage.is_local and not self._parts.files.prepares_for_all(order):
            return ()
        try:
            return await self._parts.files.prepare(order, LAUNCH_WAIT_S)
        except UnusableJob as error:
            self._launcher.job_is_at_fault = True
            self._launcher.give_up(str(error))
            return None

    async def _can_reach_files(self) -> bool:
        if self._ranks.reports():  # a node that has run the job can restart without an object store
            return await self._parts.setup.reaches_working_dir()
        return await self._context.storage.reading.passes()

    async def launch(self, order: LaunchRanks) -> None:
        """Start a generation's ranks. If the node is not ready, the coordinator calls again."""
        if not self._may_launch(order.launch):
            return
        if not await self._wait_for_resources(order.launch):
            return
        async with self._lock:
            if not self._may_launch(order.launch):  # a stop or a launch may have come meanwhile
                return
            if order.secrets:
                self._parts.environment.use_secrets(order.secrets)
            self._launch_ranks(order.launch)

    def _may_launch(self, order: LaunchOrder) -> bool:
        return (
            order.generation > max(self._ranks.generation, self.fenced_generation)
            and self._launcher.ready
            and not self.stuck_pids
        )

    async def _wait_for_resources(self, order: LaunchOrder) -> bool:
        """Wait for the job's files, its compiled kernels, and the GPU memory of the ended ranks.

        Return whether the ranks may start.
        """
        if not await self._can_reach_files():
            return False
        if not self._may_launch(order):  # a stop may have come meanwhile
            return False
        files_order = PrepareFiles(order.generation, has_state=order.restore.source != Source.NONE)
        if await self._parts.files.prepare(files_order, LAUNCH_WAIT_S) is None:
            return False
        await self._parts.kernels.prepare(order.generation)
        try:
            return await self._parts.gpu_memory.wait_until_released(order.generation, LAUNCH_WAIT_S)
        except GpuOccupied as error:
            self._parts.setup.blame_node(str(error))
            return False

    def _launch_ranks(self, order: LaunchOrder) -> None:
        """Start the ranks of ``order``. Raises RuntimeError unless the last ones are stopped."""
        if not self.is_stopped:
            previous = f"generation {self._ranks.generation}"
            raise RuntimeError(
                f"generation {order.generation} cannot start before {previous} is stopped"
            )
        # Only the job's hosts may connect to the ranks. An order omits ``hosts`` if this node
        # already has the current list.
        self._trusted_hosts = order.hosts or self._trusted_hosts
        self._parts.network.trust_hosts(self._trusted_hosts)
        self._snapshots.prepare_launch(order)
        self._parts.network.links.connect(order.neighbors)
        self.missing_files = None
        self.severed_link = None

        # If the ranks restore a checkpoint, this names its copy in shared memory.
        staged = staged_name(order.restore.url) if order.restore.url else None
        self._ranks.launch(order, staged)
        self._parts.files.on_ranks_launched(order.generation)

        self._remove_old_logs(order.generation)
        # The node of rank 0 serves the rendezvous store. Open that of the next generation in
        # advance, so that a recovery need not wait for it.
        if 0 in self._context.training_ranks and self._serves_store:
            loop = asyncio.get_running_loop()
            loop.call_later(NEXT_STORE_DELAY_S, self._open_next_store, order.generation + 1)
        self._context.notify_change()

    def _remove_old_logs(self, generation: int) -> None:
        """Remove old logs in the background, if a check is due.

        A check is due once the node's ranks have changed or have printed enough since the last one.
        """
        ranks = self._context.all_ranks
        if self._log_retention.take_turn(ranks, self._ranks.printed_bytes):
            self._tasks.start_quietly(
                run_in_thread(remove_old_logs, self._context.home, ranks, generation)
            )

    def _open_next_store(self, generation: int) -> None:
        if self._ranks.generation == generation - 1 and self._launcher.is_alive:
            address = self._parts.network.address
            self._tasks.start_quietly(self._launcher.stores.open(generation, address))

    # restore

    def fetch_state(self, order: FetchParts) -> None:
        """Begin to verify and fetch the state that the launched ranks wait for."""
        launch = self._ranks.order
        if launch is not None and self.is_current(order.generation):
            self._snapshots.fetch.start(launch.restore, order.fetches)

    def allow_restore(self, generation: int) -> None:
        """Let the ranks of ``generation`` read their state, if they are waiting for it."""
        launch = self._ranks.order
        ranks_wait = self._snapshots.fetch.status is not None
        if launch is not None and self.is_current(generation) and ranks_wait:
            self._snapshots.allow_restore(launch)
            # The ranks have waited for us, so that time must not count toward a hang.
            self._ranks.excuse_silence()
            self._context.notify_change()

    # until the next stop

    async def free_old_copies(self) -> None:
        """Remove the snapshots from before a change of nodes, once a newer step is safe."""
        if self._snapshots.redundancy.has_outgrown_restore():
            async with self._lock:  # a stop must not list what is being removed
                if self._ranks.living:
                    await asyncio.to_thread(self._snapshots.drop_reassigned_state)

    async def check_success_files(self) -> None:
        """Once all ranks have succeeded, find out which of the job's ``success.files`` are missing.

        The result goes into ``missing_files``, which is None until then.
        """
        setup = self._parts.setup
        required = self._context.spec.success.files
        if not required or self.missing_files is not None:
            return
        if not self._ranks.all_succeeded or setup.working_dir is None:
            return
        generation = self._ranks.generation
        missing_files = await asyncio.to_thread(find_missing_files, setup.working_dir, required)
        if missing_files and not await setup.reaches_working_dir():
            return  # an outage of storage may hide the files, so the next call checks again
        if self._ranks.generation == generation:  # no new ranks have started meanwhile
            self.missing_files = missing_files
            self._context.notify_change()
