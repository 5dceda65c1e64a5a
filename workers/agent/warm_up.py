"""Gets a free node ready to take over a job.

It builds the runtime and starts a launcher once, as an agent would, but no rank. The runtime and
the image stay in the node's cache, and the files of the imports in its page cache. A temporary
folder stands in for the job's own, which is only read.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import psutil

from keepstep.accelerators.vendors import NVIDIA, detect_vendor
from keepstep.common.validation.secret_masking import SecretMask
from keepstep.protocol.node_files import read_job_text
from keepstep.system.free_memory import cgroup_percent
from workers.agent.isolation import isolate_process
from workers.agent.node_context import NodeContext
from workers.agent.ranks.job_environment import JobEnvironment
from workers.agent.ranks.launcher_client import LauncherClient
from workers.contract.group_spec import GroupSpec, check_schema
from workers.contract.secrets import Secrets
from workers.launchers.rank_environment import node_environment
from workers.network.interfaces import find_interface
from workers.preparation.bundle import unpack_bundle
from workers.preparation.context import CannotPrepare, PreparationContext
from workers.preparation.node import prepare_node
from workers.storage.folders import local_path, open_folder, read_small_file
from workers.system.exit_cleanup import sweep_at_exit
from workers.system.private_files import explain_planted
from workers.system.processes import MARK, SHM, make_folders, node_mark, temporary_folder
from workers.system.ray_settings import copy_parent_settings
from workers.system.unix_users import user_folder

PROBLEM_CHARACTERS = 500
AMPLE_MEMORY_PERCENT = 75  # in use; a node with more gets no warm-up


class NodeWarmUp:
    """The Ray actor that warms up one node.

    It serves one call, because it may give up root. The end of its process removes all that it has
    started.
    """

    def run(self, spec: GroupSpec, secrets: Secrets, owner: str) -> str | None:
        """Return why the node is not warm; None if it is.

        ``spec``: the job's, with an id of its own and only this node.
        """
        try:
            asyncio.run(_warm_up(spec, secrets, node_mark(spec.key, 0, owner)))
        except Exception as error:  # storage libraries raise many types
            mask = SecretMask(secrets.values.values())
            return mask.text(f"{type(error).__name__}: {error}")[:PROBLEM_CHARACTERS]
        return None


async def _warm_up(spec: GroupSpec, secrets: Secrets, mark: str) -> None:
    """Build the job's runtime on this node, and start a launcher once. Raises CannotPrepare.

    ``mark`` names the warm-up's folders, and tags its processes so that the cleanup finds them.
    """
    from ray.util import get_node_ip_address

    check_schema(spec)
    if max(psutil.virtual_memory().percent, cgroup_percent()) >= AMPLE_MEMORY_PERCENT:
        raise CannotPrepare(f"over {AMPLE_MEMORY_PERCENT} % of its memory is in use")
    # Undo Ray's out-of-memory score and priority for its workers, as an agent does.
    copy_parent_settings()
    # Start the process that cleans up after us while we still have root's rights.
    sweep_at_exit(spec.key)
    # Become the job's Unix user, without touching the job's folders in storage. A warm-up needs
    # neither the job's inputs, nor the job that it retries.
    user = spec.unix_user
    if user:
        user = replace(user, gets_folder=False, earlier_folders=())
    spec = replace(spec, unix_user=user, inputs=(), parent_url=None)
    isolation = isolate_process(spec, mark)
    if isolation.problem:
        raise CannotPrepare(isolation.problem)
    _show_first_gpus(spec.resources.gpus_per_node)
    make_folders(mark)
    tmp = temporary_folder(mark)
    # From here on, a temporary copy stands in for the job's folder.
    home = tmp / "job"
    _copy_job(spec, home)
    spec = replace(spec, storage_url=str(home))
    changed = asyncio.Event()
    context = NodeContext(spec, 0, mark, user_folder(SHM) / mark, tmp, home, changed.set)
    environment = JobEnvironment(context, find_interface(get_node_ip_address()))
    environment.use_secrets(secrets)
    env = node_environment(os.environ) | {MARK: mark, "TMPDIR": str(tmp)}
    preparation = PreparationContext(
        spec, spec.nodes[0].label, tmp, env, environment.secrets.values, lambda: None
    )
    # The job's first node has already chosen the package versions, and we have copied its choice.
    runtime = prepare_node(preparation, is_first=False)
    # The launcher's imports compile and read the files that the job's own launcher will need.
    with closing(LauncherClient(context, environment)) as launcher:
        launcher.start(runtime, home / "work")
        while launcher.is_alive and not (launcher.ready or launcher.problem):
            await changed.wait()
            changed.clear()
        if not launcher.ready:
            raise CannotPrepare(launcher.problem or "its launcher exited")


def _show_first_gpus(count: int) -> None:
    """Make the GPUs visible that an agent would get on a free node, because imports may look."""
    if not count:
        return
    variable = (detect_vendor() or NVIDIA).visible
    visible = os.environ.get(variable)
    node_gpus = visible.split(",") if visible else [str(number) for number in range(count)]
    os.environ[variable] = ",".join(node_gpus[:count])


def _copy_job(spec: GroupSpec, home: Path) -> None:
    """Fill ``home`` with the job's code, and with the versions that its first node has chosen."""
    (home / "work").mkdir(parents=True)
    unpack_bundle(spec.bundle_url, home / "work")
    if spec.runtime is None:
        return
    # Imported late, because most jobs have no runtime of their own.
    from workers.preparation import image_pull, lock, resolver

    folder = local_path(spec.storage_url)
    # If another user has made the job's folder, that user could choose the packages.
    ownership_problem = explain_planted(folder) if folder else None
    if ownership_problem:
        raise CannotPrepare(ownership_problem)
    # The lock has the exact versions of the packages, and the pin has the exact image.
    names = [lock.NAME]
    if spec.in_container:
        names.append(image_pull.PIN)
    for name in names:
        data = read_small_file(open_folder(spec.storage_url), name, resolver.LARGEST_LOCK)
        (home / name).write_bytes(data)
    external_packages = lock.list_external_packages(
        lock.PackageLock.parse(read_job_text(home / lock.NAME))
    )
    if external_packages:
        raise CannotPrepare(
            f"{external_packages[0]} comes from a folder outside of the job's code, "
            "so only the job itself can build it"
        )
