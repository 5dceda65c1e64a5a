"""PURE: describes a group's state to users."""

from workers.contract.messages import FailureClass, GroupPhase
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group
from workers.policy.model.group_state import BROKEN_S
from workers.policy.model.states import (
    Ended,
    Gathering,
    Launching,
    Need,
    Restoring,
    Saving,
    Stopping,
)


def describe_phase(group: Group) -> tuple[GroupPhase, str]:
    """Return the phase and the message that users see."""
    phase = _find_phase(group)
    wait = group.state.storage_wait
    if wait is None:
        return phase, _describe_state(group)
    text = (
        f"waiting for storage: {wait.problem}. "
        "The job keeps its state, and continues when the storage works"
    )
    return (GroupPhase.RECOVERING if isinstance(group.state, Gathering) else phase), text


def _find_phase(group: Group) -> GroupPhase:
    state = group.state
    if isinstance(state, Ended):
        return GroupPhase.ENDED
    if group.is_finishing:
        return GroupPhase.RECOVERING if group.membership.lost else GroupPhase.RUNNING
    is_vacating = isinstance(state, Stopping | Saving) and group.membership.should_vacate
    if group.ending or is_vacating or (group.end_request and not group.is_training):
        return GroupPhase.ENDING
    if group.is_training and group.generation.has_progressed and not group.membership.lost:
        return GroupPhase.RUNNING
    if group.recovery is not None or not group.has_never_trained:
        return GroupPhase.RECOVERING
    if not isinstance(state, Gathering):
        return GroupPhase.STARTING
    if state.need is Need.AGENTS:
        return GroupPhase.PLACING
    return GroupPhase.PREPARING if group.preparing else GroupPhase.WARMING


def describe_activity(group: Group) -> str:
    """Return words that can follow "while KeepStep was"; empty while ranks run."""
    match group.state:
        case Gathering(need=need):
            return need.value
        case Restoring(checkpoint=None):
            return "looking for the newest valid state"
        case Restoring():
            return "reading and verifying a checkpoint"
        case Launching() if group.restore is not None and group.restore.pending:
            return "verifying the state, and copying missing parts from other nodes' memory"
        case Launching():
            return "starting the ranks"
        case Stopping():
            return "stopping the ranks"
        case Saving():
            return "saving the newest state"
    return ""


def _describe_state(group: Group) -> str:
    if group.is_finishing:
        loss = " after the loss of a node" if group.membership.lost else ""
        return f"saving the final state{loss}; all ranks exited with code 0"
    if group.is_training:
        has_progressed = group.generation.has_progressed
        return _describe_training(group) if has_progressed else _describe_start(group)
    match group.state:
        case Ended(ending=ending):
            return ending.message or "all processes have ended"
        case Gathering(need=Need.BACKOFF):
            return _describe_delay(group)
        case Gathering(need=Need.NODES) if (
            group.membership.short_of_nodes_since and not group.membership.spares
        ):
            limit = f"timeouts.replace_s = {group.spec.timeouts.replace_s:g} s"
            if group.broken_nodes:
                limit = f"{BROKEN_S:g} s"
            return f"waiting for a free node. After {limit}, the job goes back to the queue"
        case Gathering(need=Need.LAUNCHERS) if group.preparing:
            return group.preparing
    return describe_activity(group) or "waiting for ranks to save and exit after SIGTERM"


def _describe_start(group: Group) -> str:
    """Return the message for ranks that run, but have made no new step yet."""
    best_step = group.progress.best_step or 0
    if group.is_stepping and group.restore is not None and group.restore.step < best_step:
        return f"repeating steps {group.restore.step + 1} to {best_step}"
    return "waiting for the first new step"


def _describe_delay(group: Group) -> str:
    """Return the message for a group that waits before its next start."""
    failures = group.history.failures
    if group.recovery and group.recovery.incident.cause == FailureCause.REPLICAS_DIFFER:
        return "looking for a node to replace the one whose replica differed"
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
    text = "training"
    if size < full_size:
        text += f" on {size} of {full_size} nodes"
    # The group was asked to give up nodes, and has not refused.
    if group.membership.vacate is not None and not group.membership.vacate_refusal:
        return f"{text}; it is giving up nodes, because {group.membership.vacate.why}"
    draining = ", ".join(
        place.label for place in group.spec.nodes if place.index in group.membership.draining
    )
    return f"{text}; it leaves {draining} when a replacement is ready" if draining else text
