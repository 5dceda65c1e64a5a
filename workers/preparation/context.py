"""One node's preparation for one job: its progress, log, time limit and folders in the cache.

The work runs in a thread. It calls ``check`` often, so that it ends soon after ``close`` or at the
time limit.
"""

import contextlib
import os
import select
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent import futures
from functools import cached_property
from pathlib import Path

from keepstep.common.env_expansion import VariableExpansion
from keepstep.common.secrets import SecretMask
from workers.contract.group_spec import GroupSpec
from workers.contract.names import PREPARATION_LOGS
from workers.preparation.cache import ROOT, CacheEntry, NodeCache
from workers.storage.folders import local_path, open_folder
from workers.system.background import start_thread
from workers.system.private_files import explain_planted

LOG_BYTES = 1 << 20  # the end is kept
CHECK_S = 0.1
STORE_EVERY_S = 1.0  # how often we store the log
STORE_LAST_S = 5.0  # how long a failure waits until the log is stored


class CannotPrepare(Exception):
    """This node cannot get ready now. The message gives the reason."""


class UnusableJob(CannotPrepare):
    """The job's code or spec is at fault, so no other node can get ready either."""


class ChangedInput(UnusableJob):
    """An input differs from what the job has trained on."""


def find_usable_folder(url: str | None) -> str | None:
    """Return ``url``, the folder of an earlier job, if we can use it. Raises OSError.

    We cannot if it is gone, is closed to us, or may have been made by another user.
    """
    folder = url and local_path(url)
    if not folder:  # there is none, or it is in an object store
        return url
    with contextlib.suppress(FileNotFoundError, PermissionError):
        if explain_planted(folder) is None:
            os.stat(f"{folder}/.")  # a project's user cannot enter the folder of root's job
            return url
    return None


class PreparationContext:
    """Holds the progress, log, time limit and cache folders of a job's preparation on one node.

    ``env``: the node's variables, with the mark of the group.
    ``changed`` is called, from any thread, when ``activity`` has changed.
    """

    def __init__(
        self,
        spec: GroupSpec,
        node: str,
        tmp: Path,
        env: Mapping[str, str],
        secrets: Mapping[str, str],
        changed: Callable[[], object],
    ) -> None:
        self.spec = spec
        self.tmp = tmp
        self.env = env
        self.secrets = secrets
        self.work = tmp  # the working directory, once it exists
        self.activity = ""  # for users; empty until there is real work, and after it
        # For each input that differs from that of the retried job: a sentence for users.
        self.changed_inputs: dict[str, str] = {}
        # For users, if the job's packages do not fit the inherited ones.
        self.package_conflicts = ""
        self._node_label = node
        self._changed = changed
        self.mask = SecretMask(secrets.values())
        self._deadline = time.monotonic() + spec.timeouts.prepare_s
        self._log = b""
        self._stored_log = b""
        self._log_name = f"{time.time_ns()}-{os.getpid()}.log"
        self._entries: list[CacheEntry] = []
        self._closed = False
        self._lock = threading.Lock()

    @cached_property
    def cache(self) -> NodeCache:
        return NodeCache.of_this_node()

    @property
    def job_variables(self) -> dict[str, str]:
        """The job's expanded ``env``, and its secrets."""
        return {
            **VariableExpansion(self.spec.env, {**self.env, **self.secrets}).values,
            **self.secrets,
        }

    def find_parent_url(self) -> str | None:
        """Return the folder of the job that this one retries, if we can use it. Raises OSError."""
        return find_usable_folder(self.spec.parent_url)

    @contextlib.contextmanager
    def working(self) -> Iterator[None]:
        """Wrap the whole preparation, and copy its log to storage in a thread meanwhile.

        Success clears ``activity``. After a failure, ``activity`` still says what was being done.
        """
        done = threading.Event()
        storing = start_thread(self._store_log_until, done)
        try:
            yield
        except Exception as error:
            self.activity = self.activity or "preparing"
            self.log(f"failed: {error}")
            done.set()
            # Store the log before we raise, because the group ends when it learns of the failure.
            futures.wait([storing], STORE_LAST_S)
            raise
        self.begin("")
        done.set()

    def begin(self, doing: str) -> None:
        """Show what takes time now, such as "installing 12 packages"."""
        if doing != self.activity:
            self.activity = doing
            self._changed()
            if doing:
                self.log(doing)

    def log(self, text: str) -> None:
        self._append_to_log(f"[{time.strftime('%H:%M:%S', time.gmtime())} UTC] {text}\n".encode())

    def _append_to_log(self, data: bytes) -> None:
        self._log = (self._log + data)[-LOG_BYTES:]

    def _store_log_until(self, done: threading.Event) -> None:
        """Store the log whenever it has changed, and a last time after ``done`` is set."""
        title = f"--- start {self.spec.attempt}, node {self._node_label} ---\n".encode()
        is_done = False
        while not is_done:
            is_done = done.wait(STORE_EVERY_S)
            log = self._log
            if log != self._stored_log and not self._closed:  # a closed job's folder may be gone
                with contextlib.suppress(Exception):  # a log must not stop a job
                    # Leave out the end of the log if it may be the start of a secret.
                    safe_length = self.mask.maskable_length(log)
                    text = self.mask.data(log[:safe_length])
                    open_folder(self.spec.storage_url).child(PREPARATION_LOGS).write(
                        self._log_name, [title, text]
                    )
                    self._stored_log = log

    def check(self) -> None:
        """Stop a preparation that must not continue.

        Raises CannotPrepare after ``close``, UnusableJob at the time limit.
        """
        if self._closed:
            raise CannotPrepare("the job has left this node")
        if time.monotonic() > self._deadline:
            limit = f"timeouts.prepare_s = {self.spec.timeouts.prepare_s:g} s"
            raise UnusableJob(
                f"it was still {self.activity or 'preparing'} after {limit}; "
                "see `keepstep logs --preparation`, or raise the limit"
            )

    def use_cache_entry(self, name: str, what: str, make: Callable[[Path], None]) -> CacheEntry:
        """Return a folder of the cache, see ``NodeCache.use``.

        ``what``: its name for users. The caller closes it, or calls ``keep``.
        """

        def waiting() -> None:
            self.check()
            self.begin(f"waiting for {what}, which another job or node is preparing")

        return self.cache.use(name, make, waiting)

    def keep(self, entry: CacheEntry) -> Path:
        """Hold the folder until ``close``, and return it."""
        with self._lock:
            self._entries.append(entry)
        if self._closed:  # the job has left meanwhile, so release the folder at once
            self.close()
        return entry.path

    def handle_full_disk(self) -> CannotPrepare:
        """Free the cache's disk so that the next try may fit, and return the error for this try."""
        self.cache.evict_all()
        return CannotPrepare(
            f"the disk of {self.cache.root} is full; "
            f"free some space, or set {ROOT} on the node to a larger disk"
        )

    def run(
        self,
        command: Sequence[str],
        cwd: Path,
        env: Mapping[str, str],
        *,
        quiet: bool = False,
        prefix: Sequence[str] = (),
    ) -> tuple[int, str]:
        """Run a program, and return its exit code and the end of its output.

        ``quiet``: don't log. ``prefix``: a command that runs it in a container. Raises
        CannotPrepare after ``close``, UnusableJob at the time limit, and OSError.
        """
        if not quiet:
            self.log(f"$ {shlex.join([os.path.basename(command[0]), *command[1:]])}")
        command = [*prefix, *command]
        process = subprocess.Popen(
            command,
            cwd=cwd,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        output = b""
        with process:
            assert process.stdout is not None
            try:
                pipe = process.stdout.fileno()
                while (chunk := self._read_output(process, pipe)) is not None:
                    output = (output + chunk)[-LOG_BYTES:]
                    if not quiet:
                        self._append_to_log(chunk)
            finally:
                # End the children that the program has left, and after an error the program too.
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        return process.returncode, output.decode(errors="replace")

    def _read_output(self, process: subprocess.Popen[bytes], pipe: int) -> bytes | None:
        """Return the process's next output, which may be empty, or None once it has ended.

        We don't wait for the pipe to close, because the process's children may hold it for longer.
        """
        self.check()
        # Ask before we look at the pipe, or we would miss what it writes just before it ends.
        has_ended = process.poll() is not None
        readable, _, _ = select.select([pipe], [], [], 0 if has_ended else CHECK_S)
        if readable:
            chunk = os.read(pipe, 1 << 16)
            if chunk:
                return chunk
            # The pipe is closed, so ``select`` no longer waits. Wait for the process instead.
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(CHECK_S)
        return None if has_ended else b""

    def close(self) -> None:
        """End the work, and let the cache delete what the job has used."""
        self._closed = True
        with self._lock:
            while self._entries:
                self._entries.pop().close()
