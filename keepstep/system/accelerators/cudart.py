"""Calls of the CUDA or HIP runtime that PyTorch has no device-neutral function for.

Only ranks make them, so torch is loaded by then.
"""

from __future__ import annotations

import sys

# cudaHostRegisterPortable and hipHostRegisterPortable: locked for all GPUs of the process.
PORTABLE = 1


def register_host_memory(address: int, size: int) -> None:
    """Page-lock ``size`` bytes of host memory, so that GPUs can copy to it directly."""
    cuda = sys.modules["torch"].cuda
    code = int(cuda.cudart().cudaHostRegister(address, size, PORTABLE))
    if code:
        raise RuntimeError(f"cudaHostRegister failed with error {code}")


def unregister_host_memory(address: int) -> None:
    sys.modules["torch"].cuda.cudart().cudaHostUnregister(address)
