"""The faults that a drill can inject into a running job."""

from __future__ import annotations

from typing import Literal, get_args

DrillFault = Literal["kill", "stop", "hang", "oom", "exit", "agent", "gpu", "corrupt_checkpoint"]
FAULTS: tuple[DrillFault, ...] = get_args(DrillFault)
