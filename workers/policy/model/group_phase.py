"""PURE: describes a group's state to users."""

from __future__ import annotations

from workers.contract.messages import (
    FailureClass,
    GroupPhase,
)
from workers.policy.model.group import CoordinatorState, Group

# (phase during the first start, phase during a restart, message). Messages also follow "while
# KeepStep was".
DISPLAY_BY_STAGE: dict[CoordinatorState, tuple[GroupPhase, GroupPhase, str]] = {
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
    """Return the phase and the message that users see.

    Most stages take both from DISPLAY_BY_STAGE. The cases before that are the waits and activities
    that the stage alone does not show.
    """
    is_first_start = group.has_never_trained and group.recovery is None
    if group.stage is CoordinatorState.FINISHING and group.membership.lost:
        return (
            GroupPhase.RECOVERING,
            "saving the final state after the loss of a node; all ranks exited with code 0",
        )
    if group.storage_wait is not None:
        text = (
            f"waiting for storage: {group.storage_wait.problem}. "
            "The job keeps its state, and continues when the storage works"
        )
        if group.stage is CoordinatorState.TRAINING:
            return GroupPhase.RUNNING, text
        _, restart_phase, _ = DISPLAY_BY_STAGE[group.stage]
        return restart_phase, text
    if group.is_backing_off:
        return GroupPhase.RECOVERING, _describe_delay(group)
    if group.stage == CoordinatorState.REPLACING and not group.membership.spares:
        limit_s = group.spec.timeouts.replace_s
        text = f"waiting for a free node, at most timeouts.replace_s = {limit_s:g} s"
        return GroupPhase.RECOVERING, text
    if group.stage == CoordinatorState.TRAINING:
        # The stage TRAINING begins at the launch, but this flag is set only at the first new step.
        if group.generation.has_progressed:
            return GroupPhase.RUNNING, _describe_training(group)
        phase = GroupPhase.STARTING if is_first_start else GroupPhase.RECOVERING
        return phase, _describe_start(group)
    # ``preparing`` is a text that says what the nodes are busy with, such as pulling an image.
    if group.stage == CoordinatorState.WARMING and group.preparing:
        return (GroupPhase.PREPARING if is_first_start else GroupPhase.RECOVERING), group.preparing
    first_phase, restart_phase, message = DISPLAY_BY_STAGE[group.stage]
    return (first_phase if is_first_start else restart_phase), message


def _describe_start(group: Group) -> str:
    """Return the message for ranks that run, but have made no new step yet."""
    if group.is_fetching:
        return "verifying the state, and copying missing parts from other nodes' memory"
    if group.is_stepping and group.restore is not None and group.progress.best_step is not None:
        return f"repeating steps {group.restore.step + 1} to {group.progress.best_step}"
    return "waiting for the first new step"


def _describe_delay(group: Group) -> str:
    """Return the message for a group that waits before its next start."""
    failures = group.history.failures
    # A start is delayed for one of two reasons: a repeated failure, or an error of the script.
    if group.history.not_before is None or not failures or failures[-1].kind != FailureClass.USER:
        return "the same failure occurred again without a new step, so the next start is delayed"
    pause_s = group.history.not_before - failures[-1].at
    return (
        f"the script had an error. The job waits {pause_s:.0f} s before it tries again, "
        "in case a short outage was the cause"
    )


def _describe_training(group: Group) -> str:
    """Return the message for a generation that trains, with any coming change of its nodes."""
    if group.spec.outputs and group.ranks and all(rank.exit_code == 0 for rank in group.ranks):
        return "storing the outputs; all ranks exited with code 0"
    size = len(group.spec.nodes)
    full_size = group.spec.resources.nodes
    text = f"generation {group.generation.number} is training"
    if size < full_size:
        text += f" on {size} of {full_size} nodes"
    # The group was asked to give up nodes, and has not refused.
    if group.membership.vacate is not None and not group.membership.vacate_refusal:
        return f"{text}; it is giving up nodes, because {group.membership.vacate.why}"
    draining = ", ".join(
        place.label for place in group.spec.nodes if place.index in group.membership.draining
    )
    return f"{text}; it leaves {draining} when a replacement is ready" if draining else text
