"""The name of ``keepstep.schemas`` in release 0.2, which users' code may import."""

from keepstep.schemas import *  # noqa: F403
