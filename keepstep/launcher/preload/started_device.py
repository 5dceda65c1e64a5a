"""Find out whether this process has started a device. If it has, its forks cannot use any.

The check never starts a device itself: it imports nothing, and asks only what is loaded already.
Run it in the process that did the import, because a driver reports "not started" in a fork.
Counting GPUs through NVML starts nothing, so it does not count.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from keepstep.patches.patch import LibraryPatch
from keepstep.patches.python import JAX_STARTED, TENSORFLOW_STARTED, TORCH_STARTED
from keepstep.system.accelerators.vendors import VENDORS, GpuVendor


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
