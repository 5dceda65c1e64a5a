"""The program that a raylet runs for each new Ray worker. It saves that worker a second of imports.

The first such process imports Ray and our actors, and stays as the node's template. Each later one
lets the template fork, and exits. The fork becomes the worker: Ray knows it by the id in its
arguments.

- A template never connects to Ray and never sees a job, so nothing of one job can reach the next.
- It forks only for a process with its own user and environment, and only while its modules are
  unchanged.
- No worker depends on it. Without a template, a worker imports everything itself.

Each import at the top of this file delays every worker.
"""

from __future__ import annotations

import gc
import os
import socket
import struct
import sys
import time

RAY_WORKER = "ray._private.workers.default_worker"
PRELOAD = "workers.coordinator.preload"
FORK_S = 30.0  # the template may still import; then a worker starts without it
# So that a late fork does not become a second worker with the same id.
_OFFER = b"?"
_ACCEPT = b"!"
_PR_SET_PDEATHSIG = 1
ModuleStamp = tuple[int, int, int] | None  # inode, size and mtime_ns; None: a missing file


def main() -> None:
    # Python puts a script's folder on the path, where its neighbors could hide other modules.
    own_folder = os.path.dirname(os.path.realpath(__file__))
    sys.path[:] = [folder for folder in sys.path if folder != own_folder]
    node_option = next(word for word in sys.argv if word.startswith("--node-id="))
    node_id = node_option.removeprefix("--node-id=")
    become_worker(f"\0keepstep-workers-{node_id}", PRELOAD)  # an abstract Unix socket
    import runpy

    runpy.run_module(RAY_WORKER, run_name="__main__")


def become_worker(address: str, preload: str) -> None:
    """Start a Ray worker, from the template if possible.

    Returns in exactly one process, which has our ``sys.argv`` and goes on as the worker:

    - If ``address`` is free, this process becomes the template, and its first fork returns.
    - If a template listens there and forks for us, the fork returns and this process exits.
    - If neither works, this process returns, and imports everything itself.
    """
    # Try twice. An outdated template frees its address instead of forking, so the second try can
    # make this process the new template.
    for _ in range(2):
        listener = _listen(address)
        if listener is not None:
            with listener:
                _run_template(listener, preload)
            return
        try:
            if _request_fork(address):
                os._exit(0)
        except OSError:
            return


def _listen(address: str) -> socket.socket | None:
    """Return a Unix socket that listens at ``address``, or None if the address is taken."""
    listener = socket.socket(socket.AF_UNIX)
    try:
        listener.bind(address)
        listener.listen()
    except OSError:
        listener.close()
        return None
    return listener


def _request_fork(address: str) -> bool:
    """Ask the template for a fork, and return whether one has taken our place. Raises OSError.

    The fork offers itself and goes on only if we accept. So one that comes after our timeout does
    not become a second worker with our id.
    """
    with socket.socket(socket.AF_UNIX) as template:
        template.settimeout(FORK_S)
        template.connect(address)
        _find_peer(template)  # refuses a socket of another user
        return template.recv(1) == _OFFER and template.send(_ACCEPT) == 1


def _run_template(listener: socket.socket, preload: str) -> None:
    """Import the module ``preload``, then fork our own worker and all later ones.

    Returns only in the forks. The calling process stays as the template.
    """
    import ctypes
    import signal

    parent_pid = os.getppid()
    # The kernel kills the template when its parent, the raylet, ends. Forks don't inherit this.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != int(os.environ.get("RAY_RAYLET_PID", parent_pid)):
        os._exit(1)  # the raylet has ended already
    # A later worker may use this template only if its environment is equal. Compare sets, because
    # the raylet shuffles the variables.
    environment = set(_read_words("self", "environ"))
    began_ns = time.time_ns()
    # Imports leave little garbage, so collections would only slow them down.
    gc.disable()
    __import__(preload)
    gc.enable()
    # Note each imported file's inode, size and time, to notice an upgrade later.
    stamps = _stamp_modules(began_ns)
    previous_handler = signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the workers
    if os.fork():  # the parent stays as the template, and the child becomes this worker
        sys.argv[1:] = _serve_forks(listener, environment, stamps)
    # From here on, this is a worker: the first fork, or one that ``_serve_forks`` has made.
    signal.signal(signal.SIGCHLD, previous_handler)
    # Ray may kill a worker's whole process group, which must not include the template.
    os.setpgid(0, 0)
    # Read the storage settings again, because they may have changed since the import.
    sys.modules[preload].renew()


def _serve_forks(
    listener: socket.socket, environment: set[str], stamps: dict[str, ModuleStamp]
) -> list[str]:
    """Fork a worker for each request. Returns only in the forks, with their arguments.

    The template retires when a requester has another ``environment``, or when an imported file no
    longer matches its entry in ``stamps``. It then frees its address for a new template, and exits
    after its last worker.
    """
    # The words of a command line before the worker's arguments: Python, its options, the script.
    program_words = len(sys.orig_argv) - len(sys.argv) + 1
    while True:
        request, _ = listener.accept()
        with request:
            try:
                # The requester sends nothing. We read its environment and arguments from /proc.
                pid = _find_peer(request)
                their_environment = _read_words(pid, "environ")
                arguments = _read_words(pid, "cmdline")[program_words:]
                is_outdated = set(their_environment) != environment or any(
                    _stamp_file(path) != stamp for path, stamp in stamps.items()
                )
                if is_outdated:
                    listener.close()
                    break
                if os.fork():
                    continue  # only the child goes on below
            except OSError:
                continue
            # This is the fork. It becomes the worker only if the requester still waits for it.
            listener.close()
            if not _is_accepted(request):
                os._exit(0)
            return arguments
    try:
        # Stay until all workers have ended, so that they remain descendants of their raylet. With
        # SIGCHLD ignored, this waits for all of them and then raises.
        os.wait()
    finally:
        os._exit(0)


def _is_accepted(request: socket.socket) -> bool:
    """Offer this fork to the requester. Return whether it accepts, and so gives up its place."""
    try:
        request.send(_OFFER)
        return request.recv(1) == _ACCEPT
    except OSError:
        return False


def _find_peer(connection: socket.socket) -> int:
    """Return the pid of the other end. Raises PermissionError if it has another user."""
    pid, uid, _ = struct.unpack(
        "iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    )
    if uid != os.geteuid():
        raise PermissionError(f"process {pid} belongs to user {uid}")
    return int(pid)


def _read_words(pid: int | str, name: str) -> list[str]:
    """Return the NUL-separated entries of a process's file in /proc."""
    with open(f"/proc/{pid}/{name}", "rb") as file:
        return os.fsdecode(file.read()).split("\0")[:-1]


def _stamp_modules(began_ns: int) -> dict[str, ModuleStamp]:
    """Return the inode, size and mtime of all imported files and of the folders on ``sys.path``.

    A file that has changed since the imports began at ``began_ns`` may have been read in its old
    form. It gets None, so the next request finds the template outdated.
    """
    module_paths = (
        getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values())
    )
    # A folder's stamp changes when a package is installed there.
    stamps = {path: _stamp_file(path) for path in (*module_paths, *sys.path) if path}
    for path, stamp in stamps.items():
        if stamp is not None:
            _, _, modified_ns = stamp
            if began_ns <= modified_ns <= time.time_ns():
                stamps[path] = None
    return stamps


def _stamp_file(path: str) -> ModuleStamp:
    try:
        info = os.stat(path)
    except OSError:
        return None
    return info.st_ino, info.st_size, info.st_mtime_ns


if __name__ == "__main__":
    main()
