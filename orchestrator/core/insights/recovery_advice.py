"""PURE: says which part of a slow recovery the user can shorten, and how."""

from __future__ import annotations

from keepstep.common.formatting.units import format_duration
from workers.contract.messages import FollowUp, Incident

# A phase must reach both.
NOTABLE_S = 3.0
NOTABLE_SHARE = 0.25
LOAD_LESS = (
    "To shorten that, import only what training needs, and keep downloads and prepared data in "
    "files that the next start reuses"
)


def advise_on_recovery(incident: Incident) -> str:
    """Return whole sentences, or an empty string if there is nothing to gain."""
    seconds = {name: ms / 1000 for name, ms in incident.phases_ms.items()}
    total = sum(seconds.values())
    least = max(NOTABLE_S, NOTABLE_SHARE * total)
    slow = {
        name: f"{format_duration(part)} of {format_duration(total)}"
        for name, part in seconds.items()
        if part >= least
    }
    resumes_itself = "load" in seconds and "restore" not in seconds
    found = []
    if "stop" in slow and incident.action is FollowUp.REPLACE:
        found.append(
            f"Getting another node ready took {slow['stop']}. "
            "A spare (resources.spare_nodes) imports the libraries in advance."
        )
    if "load" in slow:
        until = (
            "up to the end of its first step"
            if resumes_itself
            else "before KeepStep could restore its state"
        )
        found.append(f"The script's own loading took {slow['load']}, {until}. {LOAD_LESS}.")
    if resumes_itself and incident.lost_steps and "first_step" in slow:
        found.append(
            f"Repeating lost steps took {slow['first_step']}. "
            "Let the script save more often, or call run.restore and run.step."
        )
    if (
        incident.recovered_at is not None
        and incident.recovery_seconds is None
        and incident.lost_steps is None
    ):
        found.append(
            "KeepStep could not see where the script resumed and when it caught up, "
            "so lost steps and recovery time are unknown. "
            "To get them, call run.restore and run.step."
        )
    return " ".join(found)
