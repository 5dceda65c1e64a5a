"""Says which accelerator the loaded PyTorch is built for.

Jobs of any framework may load any version of it, such as for a data loader.
"""

from __future__ import annotations

import sys


def accelerator_type() -> str | None:
    """Return a type such as "cuda", without starting a device.

    None if PyTorch is not loaded, is built for CPUs, or is too old to say.
    """
    try:
        return str(sys.modules["torch"].accelerator.current_accelerator().type)
    except (KeyError, AttributeError, RuntimeError):  # version 2.6 raises without a GPU
        return None
