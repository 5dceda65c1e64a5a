"""PURE: describes a group's state to users."""

from __future__ import annotations

from workers.contract.messages import (
    FailureClass,
    GroupPhase,
)
from workers.policy.model.group import CoordinatorState, Group

# (phase during the first start, phase during a restart, message). Messages also follow "while
# KeepStep was".
SHOWN: dict[CoordinatorState, tuple[GroupPhase, GroupPhase, str]] = {
    CoordinatorState.PLACING: (
        GroupPhase.PLACING,
        GroupPhase.RECOVERING,
        "starting an agent on each node",
    ),
    CoordinatorState.WARMING: (
        GroupPhase.WARMING,
        GroupPhase.RECOVERING,
        "importing the framework",
    ),
    CoordinatorState.LOCATING: (
        GroupPhase.STARTING,
        GroupPhase.RECOVERING,
        "looking for the newest valid state",
    ),
    CoordinatorState.STAGING: (
        GroupPhase.STARTING,
        GroupPhase.RECOVERING,
        "reading and verifying a checkpoint",
    ),
    CoordinatorState.LAUNCHING: (GroupPhase.STARTING, GroupPhase.RECOVERING, "starting the ranks"),
    CoordinatorState.STOPPING: (GroupPhase.RECOVERING, GroupPhase.RECOVERING, "stopping the ranks"),
    CoordinatorState.REPLACING: (GroupPhase.RECOVERING, GroupPhase.RECOVERING, "replacing a node"),
    CoordinatorState.FINISHING: (
        GroupPhase.RUNNING,
        GroupPhase.RUNNING,
        "saving the final state; all ranks exited with code 0",
    ),
    CoordinatorState.ENDING: (
        GroupPhase.ENDING,
        GroupPhase.ENDING,
        "waiting for ranks to save and exit after SIGTERM",
    ),
    CoordinatorState.SAVING: (GroupPhase.ENDING, GroupPhase.ENDING, "saving the newest state"),
    CoordinatorState.CLOSING: (
        GroupPhase.ENDING,
        GroupPhase.ENDING,
        "stopping the remaining processes",
    ),
    CoordinatorState.ENDED: (GroupPhase.ENDED, GroupPhase.ENDED, "all processes have ended"),
}


def describe_phase(group: Group) -> tuple[GroupPhase, str]:
    """Return the phase and the message that users see."""
    first = group.first and group.recovery is None
    if group.stage is CoordinatorState.FINISHING and group.membership.lost:
        return (
            GroupPhase.RECOVERING,
            "saving the final state after the loss of a node; all ranks exited with code 0",
        )
    if group.storage_wait is not None:
        phase = (
            GroupPhase.RUNNING
            if group.stage is CoordinatorState.TRAINING
            else SHOWN[group.stage][1]
        )
        return (
            phase,
            (
                f"waiting for storage: {group.storage_wait.problem}. "
                "The job keeps its state, and continues when the storage works"
            ),
        )
    if group.backing_off:
        return GroupPhase.RECOVERING, _delay_text(group)
    if group.stage == CoordinatorState.REPLACING and not group.membership.spares:
        return (
            GroupPhase.RECOVERING,
            (
                "waiting for a free node, at most timeouts.replace_s = "
                f"{group.spec.timeouts.replace_s:g} s"
            ),
        )
    if group.stage == CoordinatorState.TRAINING:
        if (
            group.generation.training
            and group.spec.outputs
            and group.ranks
            and all(r.exit_code == 0 for r in group.ranks)
        ):
            return GroupPhase.RUNNING, "storing the outputs; all ranks exited with code 0"
        if group.generation.training:
            return GroupPhase.RUNNING, _training_text(group)
        phase = GroupPhase.STARTING if first else GroupPhase.RECOVERING
        if group.fetching:
            return phase, "verifying the state, and copying missing parts from other nodes' memory"
        if group.is_stepping and group.restore is not None and group.progress.best_step is not None:
            return phase, f"repeating steps {group.restore.step + 1} to {group.progress.best_step}"
        if group.progress.counted_step and any(
            r.loaded_step and r.generation == group.generation.number for r in group.ranks
        ):
            return (
                phase,
                (
                    "repeating the steps from the script's own checkpoint to step "
                    f"{group.progress.counted_step}"
                ),
            )
        return phase, "waiting for the first new step"
    if group.stage == CoordinatorState.WARMING and group.preparing:
        return (GroupPhase.PREPARING if first else GroupPhase.RECOVERING), group.preparing
    at_first, later, message = SHOWN[group.stage]
    return (at_first if first else later), message


def _delay_text(group: Group) -> str:
    if (
        group.history.not_before is None
        or not group.history.failures
        or group.history.failures[-1].kind != FailureClass.USER
    ):
        return "the same failure occurred again without a new step, so the next start is delayed"
    pause_s = group.history.not_before - group.history.failures[-1].at
    return (
        f"the script had an error. The job waits {pause_s:.0f} s before it tries again, "
        "in case a short outage was the cause"
    )


def _training_text(group: Group) -> str:
    size = len(group.spec.nodes)
    full = group.spec.resources.nodes
    text = f"generation {group.generation.number} is training" + (
        f" on {size} of {full} nodes" if size < full else ""
    )
    if group.membership.vacate is not None and not group.membership.refusal:
        return f"{text}; it is giving up nodes, because {group.membership.vacate.why}"
    draining = ", ".join(
        place.label for place in group.spec.nodes if place.index in group.membership.draining
    )
    return f"{text}; it leaves {draining} when a replacement is ready" if draining else text
