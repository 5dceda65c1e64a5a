"""Find, start and use the warm launchers of a node.

Agents and the node's monitor do this, and neither owns them. Each has a private folder. The process
that holds the lock there is the warm launcher, and it is ready once its socket exists.

``link`` is the socket over which the job's launcher will talk to its agent. A launcher starts
*cold* if it needs a new interpreter instead of a fork. Each fork has a *reaper*, a process that
reports its exit code.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import os
import signal
import socket
import subprocess
import time
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path

import psutil

from keepstep.accelerators.vendors import NO_GPUS
from keepstep.frameworks.registry import base_framework
from keepstep.launcher.container import KEEP_WHILE
from keepstep.launcher.launcher import START_SCRIPT
from keepstep.launcher.warm.imports import MARKS_CAPACITY, MARKS_VARIABLE
from keepstep.launcher.warm.rules import STUCK_S, THREADS, find_refusal_reason, import_environment
from keepstep.launcher.warm.warm_launcher import (
    CAREFUL,
    LOCK,
    LOG,
    OUTDATED,
    RAYLETS,
    SOCKET,
    UNUSABLE,
    is_same_user,
    make_home,
    short_socket_path,
)
from keepstep.protocol import ProtocolVersionError
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    LauncherExited,
    LauncherForked,
    LauncherImporting,
    LauncherRefused,
    ProtocolMessage,
    StartLauncher,
    decode_untrusted,
    encode_message,
)
from keepstep.protocol.node_files import read_job_text
from keepstep.system.process_tree import suspend_adoption
from workers.contract.group_spec import GroupSpec
from workers.launchers.rank_environment import node_environment
from workers.launchers.warm_inventory import find_process, last_use, trim_launchers
from workers.preparation.runtime import NODE_RUNTIME, PreparedRuntime
from workers.system.background import run_in_thread
from workers.system.memory_limits import LauncherCgroups
from workers.system.private_files import make_private
from workers.system.processes import CLUSTER_MARK, SEPARATE_MARK, TMP, container_folder
from workers.system.ray_settings import copy_parent_settings, find_raylet
from workers.system.unix_users import user_folder

IMPORT_S = 60.0  # no job waits for a base launcher that has imported for longer
IMPORT_POLL_S = 0.02
# The time limit for a fork. A warm launcher first checks thousands of files, which is slow on
# network storage, but never slower than importing them.
FORK_S = 30.0
REAP_S = 5.0
# Warm launchers of one project, runtime and set of GPUs; a new job may have to ask each.
MAX_FAMILY_SIZE = 8
FAILURES = (OSError, psutil.Error, subprocess.SubprocessError)


class WarmStartError(Exception):
    """The job's launcher has to start cold. The message says why."""


class ImportMismatchError(WarmStartError):
    """The warm launcher works, but its imports do not fit the job."""


class _StillImportingError(WarmStartError):
    """A warm launcher is still importing the job's libraries. See LauncherImporting."""


def node_folder() -> Path:
    """In a Ray worker, return the folder of its node's warm launchers.

    The nodes of an embedded cluster run on one machine and share a folder, unless SEPARATE_MARK
    asks them to act like real machines. A project's Unix user has its own folder, which no other
    project can enter.
    """
    import ray
    from ray._private.worker import _global_node

    is_shared = CLUSTER_MARK in os.environ and SEPARATE_MARK not in os.environ
    name = "warm" if is_shared else f"warm-{ray.get_runtime_context().get_node_id()[:12]}"
    if user_folder(TMP) != TMP:  # this process runs as a project's Unix user
        return user_folder(TMP) / name
    return Path(_global_node.get_session_dir_path()).resolve() / name


class ForkedLauncher:
    """A job's launcher that is not our child.

    It has the methods of ``subprocess.Popen`` that an agent needs.
    """

    def __init__(self, process: psutil.Process, reaper: socket.socket) -> None:
        self.pid = process.pid
        self._process = process
        self._reaper = reaper
        self.why_not_warm: str | None = None  # why the framework had to be imported for this job
        self._exit_code: int | None = None

    def kill(self) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            self._process.kill()

    def wait(self, timeout: float = REAP_S) -> int:
        """Return the exit code once all its processes have ended.

        Without an answer from the reaper, assume SIGKILL.
        """
        if self._exit_code is None:
            self._exit_code = -signal.SIGKILL
            with self._reaper, contextlib.suppress(OSError, ValueError):
                self._reaper.settimeout(timeout)
                self._exit_code = decode_untrusted(
                    self._reaper.recv(MESSAGE_BYTES), LauncherExited
                ).code
        return self._exit_code


def register_node(folder: Path) -> None:
    """Let the warm launchers in ``folder`` live as long as our raylet. Raises OSError."""
    make_private(folder)
    make_private(folder / RAYLETS)
    (folder / RAYLETS / str(find_raylet())).touch()


def _digest(*values: str | None) -> str:
    return blake2b(repr(values).encode(), digest_size=8).hexdigest()


class WarmLauncher:
    """A handle on a warm launcher, whether it runs or not. Methods raise FAILURES.

    A warm launcher has already imported a framework, and forks the launchers of jobs. The base
    launcher of a framework and runtime holds only that. A ``_sibling`` also imports the libraries
    of a job. Each lives in its own folder ``home`` below ``folder``, see ``node_folder``.
    """

    def __init__(
        self,
        folder: Path,
        framework: str,
        runtime: PreparedRuntime = NODE_RUNTIME,
        cgroups: LauncherCgroups | None = None,
    ) -> None:
        self._cgroups = cgroups
        self._framework = framework
        self.runtime = runtime
        self._folder = folder
        name = framework if runtime == NODE_RUNTIME else f"{framework}-{runtime.key}"
        self.home = folder / name

    def process(self) -> psutil.Process | None:
        return find_process(self.home, os.geteuid())

    @property
    def is_ready(self) -> bool:
        return (self.home / SOCKET).exists()

    @property
    def why_unusable(self) -> str | None:
        """Why no job can use it, as its last start found out."""
        with contextlib.suppress(OSError):
            return (
                f"{read_job_text(self.home / UNUSABLE)}; "
                f"after you fix that, delete {self.home / UNUSABLE} on the node"
            )
        return None

    def start(self, job: StartLauncher | None = None) -> None:
        """Start it in a new interpreter, to import for ``job`` or as a base launcher.

        Does not wait for its imports.
        """
        # Record our raylet, so that the warm launcher stays alive as long as this Ray node does.
        register_node(self.home.parent)
        make_home(self.home)
        env = import_environment(
            job.env if job else self._base_environment(), str(self.home / "tmp")
        )
        # The container must stay after its command has returned, as long as the lock file exists.
        if self.runtime.container is not None:
            env[KEEP_WHILE] = str(self.home / LOCK)
        # The command returns once it has started a daemon. That daemon must outlive our job, so we
        # must not adopt it as an orphan.
        with open(self.home / LOG, "wb") as log, suspend_adoption():
            subprocess.run(
                self.runtime.command(START_SCRIPT, "warm", str(self.home)),
                # This reserves space in /proc/PID/environ, where each fork writes its job's marks.
                env=env | {MARKS_VARIABLE: " " * MARKS_CAPACITY},
                cwd=job.cwd if job else self.home / "work",
                input=read_job_text(job.config).encode() if job else b"",
                stdout=log,
                stderr=log,
                start_new_session=True,
                timeout=IMPORT_S,
                check=True,
            )
        if self._cgroups is not None and (process := self.process()) is not None:
            try:
                self._cgroups.warm.add(process.pid)
            except OSError:
                process.kill()  # in our cgroup, it would count toward the job's memory limit
                raise

    def _base_environment(self) -> dict[str, str]:
        """Return the variables with which a base launcher imports its framework.

        It serves any job, so leave out the variables that select GPUs (the keys of NO_GPUS). It
        imports with one OpenMP thread, and each fork sizes the thread pools for its own job.
        """
        node = {
            name: value
            for name, value in node_environment(os.environ, self.runtime).items()
            if name not in NO_GPUS
        }
        return node | {THREADS: "1"}

    async def fork(
        self, link: socket.socket, request: StartLauncher, project: str
    ) -> ForkedLauncher:
        """Fork a job's launcher that serves ``link``, from the best warm launcher there is.

        We first try those that have imported libraries for the same project, the most recently
        used first. If none fits, a new one imports this job's libraries. Raises WarmStartError, and
        then ``link`` is unused.
        """
        # The launchers of a family agree in project, runtime and visible GPUs. The keys of NO_GPUS
        # are the variables that select GPUs, such as CUDA_VISIBLE_DEVICES.
        visible_gpus = map(request.env.get, NO_GPUS)
        family_prefix = f"{self._framework}-{_digest(project, self.runtime.key, *visible_gpus)}-"
        for_this_job = self._sibling(family_prefix + _digest(request.env.get("KEEPSTEP_JOB_ID")))
        try:
            register_node(self.home.parent)
            homes = sorted(self.home.parent.glob(f"{family_prefix}*"), key=last_use, reverse=True)
            family = [self._sibling(home.name) for home in homes]
            ready = [sibling for sibling in family if sibling.is_ready]
            for position, sibling in enumerate(ready, start=1):
                with contextlib.suppress(WarmStartError, *FAILURES):
                    return await sibling._fork_when_ready(link, request)
                # This sibling has refused or failed. End it if the new launcher for this job needs
                # its folder, or if the family is too large.
                if sibling.home == for_this_job.home or position >= MAX_FAMILY_SIZE:
                    await sibling._end()
            return await self._import_and_fork(for_this_job, link, request)
        except FAILURES as error:
            raise WarmStartError(f"the warm launcher cannot be used: {error}") from error

    def _sibling(self, name: str) -> WarmLauncher:
        """Return a handle on the warm launcher of the same runtime whose folder has this name."""
        sibling = copy.copy(self)
        sibling.home = self.home.with_name(name)
        return sibling

    async def _import_and_fork(
        self, for_this_job: WarmLauncher, link: socket.socket, request: StartLauncher
    ) -> ForkedLauncher:
        """Let the warm launcher ``for_this_job`` import what this base launcher lacks, then fork.

        Waiting for that takes hardly longer than importing in the job's launcher, and the next job
        profits. There are three cases:

        - The job needs no further imports. Then the base launcher forks its launcher at once.
        - It needs more libraries. Then the base launcher forks ``for_this_job`` to import them.
        - Its variables do not suit the base launcher's imports, and ``mismatch`` says why. Then
          ``for_this_job`` starts in a new interpreter.
        """
        mismatch = find_refusal_reason(request.env, self._base_environment())
        if mismatch is None:
            await self._ensure_started()
            try:
                # With an empty home, the job's launcher has to import the libraries itself.
                sibling_home = "" if for_this_job.why_unusable else str(for_this_job.home)
                with_home = replace(request, home=sibling_home)
                return await self._fork_when_ready(link, with_home, IMPORT_S)
            except _StillImportingError:  # ``for_this_job`` now imports the job's libraries
                pass
            except ImportMismatchError as reason:
                mismatch = str(reason)
        try:
            if mismatch is not None:
                await for_this_job._ensure_started(request)
            launcher = await for_this_job._fork_after_imports(link, request)
        except (WarmStartError, *FAILURES):
            if mismatch is not None:
                raise WarmStartError(mismatch) from None
            # Use the base launcher. Its fork imports the libraries, and reports their problems.
            return await self._fork_when_ready(link, request, IMPORT_S)
        launcher.why_not_warm = mismatch
        return launcher

    async def _fork_after_imports(
        self, link: socket.socket, request: StartLauncher
    ) -> ForkedLauncher:
        """Wait until this launcher has imported the job's libraries, then fork for that job."""
        # The node has one more warm launcher now, so end those that exceed its limits.
        await run_in_thread(trim_launchers, self._folder)
        try:
            await self._wait_until_ready(STUCK_S)
        except WarmStartError:
            if not (self.home / CAREFUL).exists():
                raise
            # The file CAREFUL means that the launcher has exited after an unsafe import. At its
            # next start, it tries each library first.
            await self._ensure_started(request)
        return await self._fork_when_ready(link, request)

    async def _ensure_started(self, job: StartLauncher | None = None) -> None:
        if self.process() is None and self.why_unusable is None:
            await run_in_thread(self.start, job)
            await run_in_thread(trim_launchers, self._folder)

    async def _end(self) -> None:
        """Kill this warm launcher if it runs, and wait at most REAP_S until it is gone."""
        with contextlib.suppress(*FAILURES):
            process = self.process()
            if process is not None:
                process.kill()
                for _ in range(int(REAP_S / IMPORT_POLL_S)):
                    if self.process() != process:
                        break
                    await asyncio.sleep(IMPORT_POLL_S)

    async def _fork_when_ready(
        self, link: socket.socket, request: StartLauncher, import_s: float = STUCK_S
    ) -> ForkedLauncher:
        await self._wait_until_ready(import_s)
        try:
            async with asyncio.timeout(FORK_S):
                return await self._request_fork(link, request)
        except TimeoutError:
            await self._end()  # or every later job would wait too
            raise WarmStartError(
                f"the warm launcher did not answer within {FORK_S:g} s, so KeepStep ended it"
            ) from None

    async def _wait_until_ready(self, import_s: float) -> None:
        """Wait until the warm launcher has finished its imports.

        Raises WarmStartError if it exits, is frozen, or has imported for longer than ``import_s``.
        """
        while (process := self.process()) is not None:
            if process.status() == psutil.STATUS_STOPPED:
                process.kill()
                raise WarmStartError("the warm launcher was frozen, so KeepStep ended it")
            if self.is_ready:
                return
            if time.time() - process.create_time() > import_s:
                raise WarmStartError(
                    f"the warm launcher has been importing for more than {import_s:g} s"
                )
            await asyncio.sleep(IMPORT_POLL_S)
        raise WarmStartError(
            self.why_unusable or f"the warm launcher exited; see {self.home / LOG} on the node"
        )

    async def _request_fork(self, link: socket.socket, request: StartLauncher) -> ForkedLauncher:
        """Ask the warm launcher for a fork, give that the job's limits, and hand it ``link``."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
            connection.setblocking(False)
            with short_socket_path(self.home) as path:
                connection.connect(path)
            if not is_same_user(connection):
                raise WarmStartError(f"another user listens in {self.home}")
            connection.send(encode_message(request))
            answer = await _await_fork(connection)
            launcher = psutil.Process(answer.pid)
            os.utime(self.home)  # the time of its last use
            # The new processes have the warm launcher's priority, limits and cgroup. Give them the
            # job's before they get ``link``, and with it their first order.
            for pid in (answer.pid, answer.reaper):
                # In a container, keep the limits, because the engine's options may set others.
                copy_parent_settings(pid, with_limits=self.runtime.container is None)
                if self._cgroups is not None:
                    self._cgroups.job.add(pid)
            socket.send_fds(connection, [b"."], [link.fileno()])
            # Keep the connection open, because the reaper sends the exit code over it.
            return ForkedLauncher(launcher, socket.socket(fileno=os.dup(connection.fileno())))


class ContainerLauncher(WarmLauncher):
    """The warm launchers of a job with an image.

    Each needs a container with that job's mounts, so none is a base launcher.
    """

    def __init__(self, folder: Path, framework: str, runtime: PreparedRuntime, job_id: str) -> None:
        super().__init__(folder, framework, runtime)
        self.home = container_folder(job_id) / folder.name / framework

    async def fork(
        self, link: socket.socket, request: StartLauncher, project: str
    ) -> ForkedLauncher:
        """Fork like ``WarmLauncher.fork``, but only from containers that mount the same files."""
        container = self.runtime.container
        assert container is not None
        try:
            # An older container still sees a folder that has been replaced, so compare inodes.
            mounted = await run_in_thread(_identify_files, container.mounts)
        except OSError as error:
            raise WarmStartError(f"a folder of its container cannot be used: {error}") from error
        # Only launchers with an equal ``project`` argument are reused, so mix the mounts into it.
        return await super().fork(
            link,
            replace(request, env=container.drop_hidden(request.env)),
            _digest(project, *mounted),
        )

    async def _import_and_fork(
        self, for_this_job: WarmLauncher, link: socket.socket, request: StartLauncher
    ) -> ForkedLauncher:
        await for_this_job._ensure_started(request)
        return await for_this_job._fork_after_imports(link, request)


def _identify_files(paths: list[str]) -> list[str]:
    return [f"{info.st_dev}:{info.st_ino}" for info in map(os.stat, paths)]


def warm_launcher_for(
    spec: GroupSpec, runtime: PreparedRuntime, cgroups: LauncherCgroups | None
) -> WarmLauncher | None:
    """Return the warm launcher that a job's launchers start from; None if they start cold.

    Call it in a Ray worker.
    """
    if not spec.warm:
        return None
    if runtime.container is None:
        return WarmLauncher(node_folder(), base_framework(spec.framework), runtime, cgroups)
    # A warm launcher in a container needs its folder mounted there. That mount is missing if the
    # runtime is only being prepared in advance, or if the job runs as a project's Unix user.
    if str(container_folder(spec.job_id)) not in runtime.container.mounts:
        return None
    return ContainerLauncher(node_folder(), base_framework(spec.framework), runtime, spec.job_id)


async def _await_fork(connection: socket.socket) -> LauncherForked:
    """Wait for a warm launcher's answer. Raises WarmStartError."""
    data = await asyncio.get_running_loop().sock_recv(connection, MESSAGE_BYTES)
    try:
        answer = decode_untrusted(data, ProtocolMessage) if data else None
    except ProtocolVersionError:
        raise WarmStartError("the warm launcher runs another version of KeepStep") from None
    match answer:
        case LauncherForked():
            return answer
        case LauncherRefused(reason):
            if reason == OUTDATED:  # the node's packages have changed, so the job is not the cause
                raise WarmStartError(reason)
            raise ImportMismatchError(reason)
        case LauncherImporting():
            raise _StillImportingError
    raise WarmStartError("the fork of the warm launcher exited")
