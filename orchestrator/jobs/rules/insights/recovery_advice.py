"""PURE: says which part of a slow recovery the user can shorten, and how.

``incident.phases_ms`` divides a recovery into phases. In "stop", the old ranks end and any new node
gets ready. In "load", the script runs until it asks for its state. Then come "restore" and
"first_step".
"""

from __future__ import annotations

from keepstep.common.formatting.units import format_duration
from workers.contract.messages import FollowUp, Incident

# A phase of a recovery gets advice only if it reaches both this time and this share of the total.
NOTABLE_S = 3.0
NOTABLE_SHARE = 0.25
LOAD_LESS = (
    "To shorten that, import only what training needs, and keep downloads and prepared data in "
    "files that the next start reuses"
)


def advise_on_recovery(incident: Incident) -> str:
    """Return advice on how to shorten a recovery, in whole sentences; empty if there is none."""
    seconds = {name: ms / 1000 for name, ms in incident.phases_ms.items()}
    total_s = sum(seconds.values())
    threshold_s = max(NOTABLE_S, NOTABLE_SHARE * total_s)
    slow_phases = {
        name: f"{format_duration(phase_s)} of {format_duration(total_s)}"
        for name, phase_s in seconds.items()
        if phase_s >= threshold_s
    }
    # Without a restore phase, the script has loaded its own checkpoint.
    resumes_itself = "load" in seconds and "restore" not in seconds
    advice = []
    if "stop" in slow_phases and incident.action is FollowUp.REPLACE:
        advice.append(
            f"Finding another node and getting it ready took {slow_phases['stop']}. "
            "A spare (resources.spare_nodes) imports the libraries in advance."
        )
    if "load" in slow_phases:
        until = (
            "up to the end of its first step"
            if resumes_itself
            else "before KeepStep could restore its state"
        )
        advice.append(f"The script's own loading took {slow_phases['load']}, {until}. {LOAD_LESS}.")
    return " ".join(advice)
