"""KeepStep's Python API: ``run = keepstep.start()`` in a training script, ``keepstep.Client()`` to
submit and watch jobs. ``keepstep.load(path)`` reads a checkpoint.

Importing it loads no framework, no Ray and no server code. Each name loads on first use.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from keepstep import data, keras
    from keepstep.client.client import Client
    from keepstep.run.api import Run
    from keepstep.run.start import start
    from keepstep.snapshot.checkpoints.checkpoint import load

__all__ = ["Client", "Run", "data", "keras", "load", "start"]


def __getattr__(name: str) -> Any:
    # A rank's import watch replaces ``import_module``, so look it up at each call.
    if name in ("start", "Run"):
        return getattr(importlib.import_module("keepstep.run.start"), name)
    if name == "load":
        return importlib.import_module("keepstep.snapshot.checkpoints.checkpoint").load
    if name == "Client":
        return importlib.import_module("keepstep.client.client").Client
    if name in ("data", "keras", "lightning", "transformers"):
        return importlib.import_module(f"keepstep.{name}")
    raise AttributeError(f"module 'keepstep' has no attribute {name!r}")
