"""Opens the parts of an agent, and closes them. Each part gets only the others that it uses."""

import asyncio
import functools
import os
from collections.abc import Callable
from dataclasses import dataclass, replace

from keepstep.protocol.reasons import EventReason
from workers.agent.compiled_kernels import CompiledKernels
from workers.agent.isolation import isolate_process
from workers.agent.job_files import JobFileManager
from workers.agent.node_context import NodeContext
from workers.agent.node_setup import NodeFolders, NodeSetup
from workers.agent.peer_network import PeerNetwork
from workers.agent.ranks.execs import ExecManager
from workers.agent.ranks.gpu_memory import GpuMemoryGate
from workers.agent.ranks.job_environment import JobEnvironment
from workers.agent.ranks.launcher_client import LauncherClient
from workers.agent.ranks.processes import LOG_FLUSH_S, RankProcesses, open_ranks
from workers.agent.ranks.rank_environment import node_environment
from workers.agent.state.node_snapshots import NodeSnapshots
from workers.agent.state.redundancy import RedundancyManager
from workers.checkpoint.catalog import clear_staged
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import NodePlace
from workers.contract.secrets import Secrets
from workers.metrics.recorder import MetricRecorder
from workers.preparation.context import PreparationContext
from workers.preparation.working_dir import job_home
from workers.replication.peer_port import PeerServer
from workers.system.caller import fetch_caller
from workers.system.network import (
    STATE_INTERFACE,
    find_interface,
    find_interface_address,
    list_source_addresses,
)
from workers.system.processes import (
    MARK,
    SHM,
    end_group,
    node_mark,
    remove_folders,
    temporary_folder,
)
from workers.system.ray_workers import copy_parent_settings
from workers.system.unix_users import user_folder


@dataclass(frozen=True)
class AgentParts:
    """Everything that an agent manages on its node."""

    context: NodeContext
    # Processes
    preparation: PreparationContext
    setup: NodeSetup
    environment: JobEnvironment
    launcher: LauncherClient
    ranks: RankProcesses
    gpu_memory: GpuMemoryGate
    execs: ExecManager
    # Training state
    snapshots: NodeSnapshots
    # Files
    folders: NodeFolders
    files: JobFileManager
    kernels: CompiledKernels
    recorder: MetricRecorder
    # Other nodes
    network: PeerNetwork
    peer_server: PeerServer

    async def close(self) -> list[int]:
        """Close all parts, and return the pids that did not end. It is safe to repeat.

        First we end all processes and work, and remove the node's folders. Then each ``settle``
        waits a few seconds for storage to accept the last logs and metrics.
        """
        for close_part in (
            self.context.close,
            self.network.close,
            self.snapshots.close,
            self.execs.close,
            self.context.storage.close,
            self.launcher.close,
            self.ranks.close,
            self.preparation.close,
            self.recorder.close,
            self.files.close,
            self.kernels.close,
            self.gpu_memory.close,
            self.folders.close,
        ):
            close_part()
        survivors = self.launcher.survivors
        # Remove the folders before we wait for storage: this process may be killed at any moment.
        node_key = f"{self.context.spec.key}.{self.context.index}"
        await asyncio.to_thread(remove_folders, node_key)
        await asyncio.to_thread(self.ranks.settle)
        await self.files.settle(LOG_FLUSH_S)
        await asyncio.to_thread(self.recorder.settle)
        return survivors


def open_parts(
    spec: GroupSpec,
    place: NodePlace,
    address: str,
    adopts: bool,
    secrets: Secrets,
    owner: str,
    notify_change: Callable[[], None],
) -> AgentParts:
    """Take over this node for a job, and build all parts of its agent.

    ``address``: the node's address in Ray.
    ``adopts``: this process runs only the agent, so it may end all orphans below it.
    ``owner``: the KeepStep installation that runs the group.
    ``notify_change``: tells the coordinator that the node's status has changed.
    """
    loop = asyncio.get_running_loop()
    notify_from_thread = functools.partial(loop.call_soon_threadsafe, notify_change)
    addresses = list_source_addresses(address)
    # The mark names the node's folders, and is in the environment of all the job's processes.
    mark = node_mark(spec.key, place.index, owner)

    # Undo Ray's out-of-memory score and priority for its workers, which ranks would inherit.
    if adopts:
        copy_parent_settings()

    # Become the job's Unix user. The node's folders depend on it.
    isolation = isolate_process(spec, mark)
    context = _make_context(spec, place.index, mark, notify_change)
    if isolation.warning:
        context.notes.add(0, EventReason.MEMORY_NOT_LIMITED, isolation.warning)

    # End the processes of an earlier agent, and take over its state.
    end_group(f"{spec.key}.{place.index}")
    # Remove the checkpoints that a killed agent had loaded into shared memory for a restore.
    clear_staged(context.shm)

    # Get ready to run processes.
    environment = JobEnvironment(context, find_interface(address))
    environment.use_secrets(secrets)
    launcher = LauncherClient(context, environment)
    ranks = open_ranks(context, environment, launcher)
    # A container ends its own orphans, and its engine must live to remove it.
    if adopts and not spec.in_container:
        launcher.adopt_orphans()
    variables = node_environment(os.environ) | {MARK: mark, "TMPDIR": str(context.tmp)}
    preparation = PreparationContext(
        spec, place.label, context.tmp, variables, environment.secrets.values, notify_from_thread
    )

    # Copy metrics, logs and files to storage.
    recorder = MetricRecorder(
        context.shm,
        spec.storage_url,
        spec.attempt,
        context.mask.text,
        context.storage.require_mounted,
    )
    recorder.start()
    files = JobFileManager(context, ranks)
    files.start()
    folders = NodeFolders(context, ranks)

    # Listen for the other nodes.
    setup = NodeSetup(context, isolation, preparation, folders, launcher)
    peer_server = PeerServer(_choose_state_address(address, setup))
    redundancy = RedundancyManager(context, ranks, notify_from_thread)
    snapshots = NodeSnapshots(context, redundancy, ranks.excuse_silence)
    snapshots.serve_peers(peer_server)

    return AgentParts(
        context=context,
        preparation=preparation,
        setup=setup,
        environment=environment,
        launcher=launcher,
        ranks=ranks,
        gpu_memory=GpuMemoryGate(context, launcher, ranks),
        execs=ExecManager(context, environment, launcher),
        snapshots=snapshots,
        folders=folders,
        files=files,
        kernels=CompiledKernels(context, ranks),
        recorder=recorder,
        network=PeerNetwork(context, address, addresses, folders.create),
        peer_server=peer_server,
    )


def _choose_state_address(ray_address: str, setup: NodeSetup) -> str:
    """Return where other nodes get this one's state. A wrong setting keeps ranks from starting."""
    interface = os.environ.get(STATE_INTERFACE)
    address = find_interface_address(interface) if interface else ray_address
    if address is None:
        setup.blame_node(
            f"{STATE_INTERFACE} names {interface}, but this node has no such interface with an "
            "address. Choose one from `ip address` or unset the variable, and restart the node"
        )
    return address or ray_address


def _make_context(
    spec: GroupSpec, index: int, mark: str, notify_change: Callable[[], None]
) -> NodeContext:
    """Return what all parts of the agent share, including the node's folders, named by ``mark``."""
    tmp = temporary_folder(mark)
    home = job_home(spec.storage_url, spec.job_id)
    caller = fetch_caller() if spec.in_place else None
    # Only under this name does the launcher know itself, even behind a shim such as pyenv's.
    if caller and spec.command[0] == caller.python:
        spec = replace(spec, command=("python", *spec.command[1:]))
    return NodeContext(spec, index, mark, user_folder(SHM) / mark, tmp, home, notify_change, caller)
