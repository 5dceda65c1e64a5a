"""Watches what an import does to a launcher, or keeps it away from the launcher.

If a process has started a device, its forks cannot use any. Our check never starts one itself: it
imports nothing, and asks only what is loaded already. Run it in the process that did the import,
because a driver reports "not started" in a fork. Counting GPUs through NVML starts nothing.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, TypeVar

from keepstep.common.script_inputs import watch_environment
from keepstep.patches.launching import (
    JAX_STARTED,
    TENSORFLOW_STARTED,
    TORCH_STARTED,
    VARIABLE_READS,
)
from keepstep.patches.patch import LibraryPatch
from keepstep.system.accelerators.vendors import VENDORS, GpuVendor
from keepstep.system.shared_memory import create_memory_file

T = TypeVar("T")

FORK_LIMIT_S = 300
# Reads of ``sys.argv`` are recorded under this name, beside the names of environment variables.
ARGV = "sys.argv"


def call_in_fork(function: Callable[[], T], crashed: str) -> T | str:
    """Call ``function`` in a fork and return its result, which must fit JSON.

    Return ``crashed`` if the function raises, the fork dies, or it takes over ``FORK_LIMIT_S``.
    """
    # Use a file: with a pipe, we would have to wait for any process that the fork leaves running.
    with open(create_memory_file("result"), "w+") as file:
        # The fork would inherit our buffered output, and could print it a second time.
        sys.stdout.flush()
        pid = os.fork()
        if pid == 0:
            try:
                signal.alarm(FORK_LIMIT_S)
                print(json.dumps(function()), file=file, flush=True)
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        file.seek(0)
        text = file.read()
        return json.loads(text) if text else crashed


@contextlib.contextmanager
def record_environment_reads() -> Iterator[set[str]]:
    """Yield a set that gets the name of each variable that Python code looks up during the block.

    A read of the program's arguments appears as ARGV.
    """
    read_names: set[str] = set()

    class RecordingArgv(list[str]):
        def __getitem__(self, index: Any) -> Any:
            if index != 0:  # that is the script's name
                read_names.add(ARGV)
            return super().__getitem__(index)

    # Put the recorders in place. ``replace`` sets attributes, and undoes that at the end of a
    # ``with`` block.
    VARIABLE_READS.replace(sys, argv=RecordingArgv(sys.argv))
    try:
        with watch_environment(read_names.add):
            yield read_names
    finally:
        sys.argv = sys.argv.copy()  # a plain list again, with the import's changes


def find_started_device(vendors: Iterable[GpuVendor] = VENDORS) -> str | None:
    """Return what this process has started, such as "the GPU driver", or None.

    Forks can use devices only if it is None.
    """
    # For some vendors, an open device file shows that the driver has started. For the others, we
    # ask the driver's library.
    if any(
        _has_open_file(vendor.runtime_file) if vendor.runtime_file else _driver_answers(vendor)
        for vendor in vendors
    ):
        return "the GPU driver"
    # Then ask each loaded framework. These checks use its private names, which ``patch`` declares.
    # ``patch.attempt`` runs the check, and returns None if that patch is off or fails.
    for name, (what, patch, has_started) in _FRAMEWORKS.items():
        # The job may use any version of the framework, so a name may be missing.
        with contextlib.suppress(AttributeError):
            if name in sys.modules and patch.attempt(has_started, sys.modules[name]):
                return what
    return None


def _driver_answers(vendor: GpuVendor) -> bool:
    """Return whether the vendor's driver library is loaded and initialized in this process.

    We ask the driver, because the frameworks' own flags miss a lot. For example,
    ``torch.cuda.is_available()`` starts the driver, but not ``torch.cuda``.
    """
    library, _, function, _ = vendor.driver
    try:
        query = getattr(ctypes.CDLL(library, os.RTLD_NOLOAD), function)
    except (OSError, AttributeError):
        return False
    status = query(ctypes.byref(ctypes.c_int()))
    return bool(status == 0)  # the query fails until the driver is initialized


def _has_open_file(file: str) -> bool:
    for descriptor in Path("/proc/self/fd").glob("*"):
        with contextlib.suppress(OSError):
            if os.readlink(descriptor) == file:
                return True
    return False


def _torch_has_started(torch: Any) -> bool:
    """Return whether PyTorch has initialized an accelerator, here or before a fork.

    We ask the modules of the devices, such as ``torch.cuda``, because ``torch.accelerator`` starts
    the driver in older versions.
    """
    # Recognize a device's module by its ``_is_in_bad_fork``. That function returns True in a fork
    # of a process that had initialized the device.
    device_modules = [
        value
        for value in list(vars(torch).values())
        if "_is_in_bad_fork" in getattr(value, "__dict__", ())
    ]
    return any(
        getattr(module, flag, lambda: False)()
        for module in device_modules
        for flag in ("is_initialized", "_is_in_bad_fork")
    )


# By the module that has the state. JAX and TensorFlow count on CPUs too: a fork lacks their
# threads, and cannot join a group anymore.
_FRAMEWORKS: dict[str, tuple[str, LibraryPatch, Callable[[Any], bool]]] = {
    "torch": ("PyTorch's accelerator", TORCH_STARTED, _torch_has_started),
    "jax._src.xla_bridge": (
        "JAX's devices",
        JAX_STARTED,
        lambda bridge: bridge.backends_are_initialized(),
    ),
    "tensorflow.python.eager.context": (
        "TensorFlow's devices",
        TENSORFLOW_STARTED,
        lambda module: (found := module.context_safe()) and found._initialized,
    ),
}
