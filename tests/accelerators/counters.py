"""What a rank's program can ask either test device."""

import ctypes
import sys

import torch


def count(name: str) -> int:
    """Return "syncs", "pinned_bytes" or "pageable_bytes" so far."""
    if simulated := sys.modules.get("simulated_device"):
        return simulated.counts[name]
    return ctypes.c_long.in_dll(ctypes.CDLL(None), f"fake_{name}").value


def switch(name: str, value: int) -> None:
    """Set a variable of the stand-in."""
    ctypes.c_int.in_dll(ctypes.CDLL(None), f"fake_{name}").value = value


def is_locked(address: int) -> bool:
    if simulated := sys.modules.get("simulated_device"):
        return simulated.is_pinned(address)
    return torch.frombuffer((ctypes.c_char * 1).from_address(address), dtype=torch.uint8).is_pinned()
