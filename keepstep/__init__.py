"""KeepStep's Python API: ``run = keepstep.start()`` in a training script, ``keepstep.Client()`` to
submit and watch jobs. ``keepstep.load(path)`` reads a checkpoint.

Importing it loads no framework, no Ray and no server code. Each name loads on first use.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from keepstep import data, keras
    from keepstep.checkpoint import load
    from keepstep.client.client import Client
    from keepstep.run import Run, start

__all__ = ["Client", "Run", "data", "keras", "load", "start"]


def __getattr__(name: str) -> Any:
    if name in ("start", "Run"):
        return getattr(import_module("keepstep.run"), name)
    if name == "load":
        return import_module("keepstep.checkpoint").load
    if name == "Client":
        return import_module("keepstep.client.client").Client
    if name in ("data", "keras", "lightning", "transformers"):
        return import_module(f"keepstep.{name}")
    raise AttributeError(f"module 'keepstep' has no attribute {name!r}")
