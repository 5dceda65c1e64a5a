"""The active checks.

Each runs in a child process, does work with a known result, and raises an error if the node gets it
wrong. With ``options.load_s``, a check works harder, for that many seconds. ``options.corrupt``
makes it fail on purpose, for a drill.
"""

import os
import socket
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from keepstep.launcher.launcher import launcher_arguments
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    LauncherConfig,
    Ready,
    decode_message,
    encode_message,
)
from workers.contract.health import CheckStatus
from workers.health.checks.known_results import (
    MB,
    CheckFailedError,
    CheckOptions,
    CheckOutput,
    hash_data,
    make_test_matrix,
    verify_product,
)
from workers.preparation.runtime import NODE_RUNTIME
from workers.storage.folders import local_path, open_folder
from workers.system.private_files import make_private, path_exists
from workers.system.processes import SHM, TMP


def check_launch(options: CheckOptions) -> CheckOutput:
    """Start a launcher as an agent does, and check that it gets ready.

    The launcher is the process that forks a job's ranks. It reads its config from a file, and
    reports over a socket. Our files have no names, so a killed check leaves nothing behind.
    """
    for root in (SHM, TMP):
        make_private(root)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with (
        ours,
        theirs,
        tempfile.TemporaryFile(dir=SHM) as config,
        tempfile.TemporaryFile(dir=TMP) as log,
    ):
        # The config of a minimal job: it uses no framework, and its command is `true`.
        encoded = encode_message(LauncherConfig("plain", ["true"], str(TMP), str(SHM)))
        if options.corrupt:  # without its first byte, the launcher cannot read it
            encoded = encoded[1:]
        config.write(encoded)
        config.flush()
        command = NODE_RUNTIME.command(
            *launcher_arguments(theirs.fileno(), Path(f"/proc/self/fd/{config.fileno()}"))
        )
        ours.shutdown(socket.SHUT_WR)  # no orders follow, so it exits when it is ready
        inherited_fds = (theirs.fileno(), config.fileno())
        code = subprocess.call(
            command,
            pass_fds=inherited_fds,
            cwd=TMP,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
        theirs.close()  # so that ``recv`` returns at once if the launcher has sent nothing
        ready = ours.recv(MESSAGE_BYTES)
        if not ready:
            log.seek(0)
            last_line = log.read().decode(errors="replace").strip().rpartition("\n")[2]
            raise CheckFailedError(
                f"a test process exited with code {code}: {last_line or 'no output'}"
            )
    problem = decode_message(ready, Ready).problem
    if problem:
        raise CheckFailedError(problem)
    return {"message": "Python starts"}


def check_matrix(options: CheckOptions) -> CheckOutput:
    """Check that the CPU squares a known matrix correctly. Under load, use all cores."""

    def multiply(values: NDArray[np.float32]) -> None:
        for _ in options.rounds():
            verify_product(options, values @ values, "the CPU")

    cores = len(os.sched_getaffinity(0)) if options.load_s else 1
    with ThreadPoolExecutor(cores) as pool:
        list(pool.map(multiply, [make_test_matrix()] * cores))
    return {"message": "the CPU multiplies correctly"}


def check_memory(options: CheckOptions) -> CheckOutput:
    """Copy random data in memory, check the copy, and measure the speed."""
    size_mb = 256 if options.load_s else 16
    source = np.random.default_rng().bit_generator.random_raw(size_mb * MB // 8)
    expected = hash_data(source)
    # Writing ones touches all pages now, so that page faults do not count as copying.
    copy = np.ones_like(source)
    began = time.perf_counter()
    np.copyto(copy, source)
    seconds = time.perf_counter() - began
    options.verify(copy, expected, "data changed while it was copied in memory")
    return {"message": f"copied {size_mb} MB", "gb_per_s": size_mb * MB / seconds / 1e9}


def _write_and_read(options: CheckOptions, folder: Path) -> CheckOutput:
    """Write random data to a file in ``folder``, check what comes back, and measure the speed."""
    size_mb = 32 if options.load_s else 1
    data = os.urandom(size_mb * MB)
    try:
        make_private(folder)
        # Has no name, so a killed check leaves nothing behind.
        with tempfile.TemporaryFile(dir=folder) as file:
            began = time.perf_counter()
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
            seconds = time.perf_counter() - began
            # Read the disk, not the cache.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            file.seek(0)
            options.verify(
                file.read(), hash_data(data), f"{folder.parent} returned other data than we wrote"
            )
    except OSError as error:
        raise CheckFailedError(
            f"cannot write {size_mb} MB to {folder}: {error.strerror or error}"
        ) from None
    return {
        "message": f"wrote {size_mb} MB to {folder.parent}",
        "gb_per_s": len(data) / seconds / 1e9,
    }


def check_storage_io(options: CheckOptions) -> CheckOutput:
    """Check that this node can write a file to the storage, and read it back."""
    if not options.storage:
        return {"status": CheckStatus.SKIPPED, "message": "there is no storage"}
    path = local_path(options.storage)
    if path is not None and not path_exists(path):  # writing would create it on the node's own disk
        raise CheckFailedError(f"{path} does not exist on this node; mount the storage there")
    name = f"check-{uuid.uuid4().hex}"
    data = os.urandom(MB)
    try:
        folder = open_folder(options.storage)
        folder.write(name, [data])
        try:
            read_back = b"".join(folder.read(name))
        finally:
            folder.remove(name)
    except Exception as error:  # each kind of storage has its own errors
        if path is not None:
            raise CheckFailedError(f"cannot use {options.storage}: {error}") from None
        # An object store's refusal proves no fault: jobs may bring credentials that the node lacks.
        return {
            "status": CheckStatus.SKIPPED,
            "message": f"the node itself cannot use {options.storage}: {type(error).__name__}",
        }
    options.verify(
        read_back, hash_data(data), f"{options.storage} returned other data than we wrote"
    )
    return {"message": f"wrote 1 MB to {options.storage} and read it back"}


def check_gpu(options: CheckOptions) -> CheckOutput:
    """Run the PyTorch checks on the idle GPUs in ``options.gpus``, or say why we skip them."""
    if not options.gpus or find_spec("torch") is None:
        return {
            "status": CheckStatus.SKIPPED,
            "message": "PyTorch is not installed" if options.gpus else "there is no idle GPU",
        }
    # Import it only now, because that module needs PyTorch.
    from workers.health.checks.torch_checks import check_gpus

    return check_gpus(options)


FUNCTIONS: dict[str, Callable[[CheckOptions], CheckOutput]] = {
    "launch": check_launch,
    "matrix": check_matrix,
    "memory": check_memory,
    "disk": lambda options: _write_and_read(options, TMP),
    "shared_memory": lambda options: _write_and_read(options, SHM),
    "storage": check_storage_io,
    "gpu": check_gpu,
}


def run(name: str, *options: Any) -> CheckOutput:
    """Run the check ``name``. ``options`` are the fields of CheckOptions, in their order."""
    return FUNCTIONS[name](CheckOptions(*options))
