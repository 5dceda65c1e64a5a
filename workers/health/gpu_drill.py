"""The drill ``gpu``: a line of the kernel log that goes through the node's real rules. Pure.

It has a state of its own for each poll, so it neither hides a real fault nor leaves a trace.
"""

from __future__ import annotations

from dataclasses import replace

from workers.contract.health import GPU_DRILL, Condition
from workers.health.tracking import (
    HealthPoll,
    HealthRules,
    HealthState,
    KernelLogLine,
    apply_poll,
    list_conditions,
)

PCI_ADDRESS = "0000:3b:00"
XID_LINE = f"NVRM: Xid (PCI:{PCI_ADDRESS}): 79, GPU has fallen off the bus."
REMEDY = "Nothing to do. The drill ends by itself."


def play_gpu_drill(began_at: float, rules: HealthRules) -> list[Condition]:
    """Return the conditions that ``rules`` raise if GPU 0 falls off the bus at ``began_at``."""
    line = KernelLogLine(number=0, age_s=0.0, text=XID_LINE)
    poll = HealthPoll(began_at, boot_id="", uptime_s=0.0, lines=[line])
    state = apply_poll(HealthState(slots=(PCI_ADDRESS,)), poll, rules)
    return [
        replace(
            condition,
            # Its own subject keeps a real fault of GPU 0 from being taken for the drill's.
            subject=f"{condition.subject} (drill)",
            message=f"{condition.message} (drill)",
            remedy=REMEDY,
            latched=False,
            drill=GPU_DRILL,
        )
        for condition in list_conditions(state, rules)
    ]
