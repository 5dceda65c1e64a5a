"""PURE: goes back to the newest checkpoint from before the state went wrong. It costs no budget.

    roll_back -> the ranks stop -> ``restore_choice`` sees no snapshots and no abandoned checkpoints
    -> all ranks make a step -> done

A ``Rollback`` says which states are abandoned. It reaches later attempts through the server, and
through a mark in storage.

``good_step`` is the last step that can be trusted, and ``bad_step`` the one at which the fault
showed.
"""

from dataclasses import replace

from keepstep.protocol.reasons import EventReason, Reason
from workers.contract.agent_messages import CatalogEntry, RestoreOrder
from workers.contract.messages import FailureClass, FollowUp, Incident, Outcome
from workers.contract.protection import KEPT_ROLLBACKS, Rollback
from workers.policy.diagnosis.incidents import new_incident, put_incident
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, Stop
from workers.policy.model.group_state import RecoveryProgress
from workers.policy.model.states import Ending

# GPUs round differently each time, so a fault of the script may return a little later.
NEAR_STEPS = 100


def count_rollbacks(group: Group, cause: FailureCause, bad_step: int) -> int:
    """Return how many rollbacks the job has had for the fault that shows at ``bad_step``.

    An earlier rollback counts if it had the same cause, and the job has not come well past it.
    """
    same_cause = [rollback for rollback in group.protection.rollbacks if rollback.cause == cause]
    return len([rollback for rollback in same_cause if not is_past_rollback(rollback, bad_step)])


def has_tried_rollback(group: Group, cause: FailureCause, bad_step: int) -> bool:
    """Return whether ``cause`` has had its rollback.

    A job earns another once it has gained more steps than the last one has cost.
    """
    return count_rollbacks(group, cause, bad_step) > 0


def is_past_rollback(rollback: Rollback, step: int) -> bool:
    """Return whether a fault at ``step`` would be a new one, and not that of ``rollback`` again.

    The job must have gained more steps than the rollback has cost, and more than NEAR_STEPS.
    """
    return step > rollback.bad_step + max(NEAR_STEPS, rollback.bad_step - rollback.good_step)


def roll_back(
    group: Group, now: float, verdict: FailureVerdict, good_step: int, bad_step: int
) -> Stop:
    """Record an incident, and restart from the newest checkpoint up to ``good_step``.

    ``bad_step``: where the fault showed.
    """
    # Don't blame the script yet. Only a fault that returns after the rollback is its own.
    kind = FailureClass.UNKNOWN if verdict.kind is FailureClass.USER else verdict.kind
    incident = replace(
        _build_incident(group, verdict, now), kind=kind, action_reason="the job rolls back"
    )
    group = abandon_states(group, verdict.cause, good_step, bad_step)
    group = put_incident(group, incident)
    group = group.with_event(now, EventReason.FAILURE, incident.message, verdict.rank)
    return Stop(replace(group, recovery=RecoveryProgress(incident, now)))


def stop_ruined(
    group: Group, now: float, verdict: FailureVerdict, good_step: int, why: str
) -> Stop:
    """Fail the job for NaN without saving its state, and say how to continue from a good one.

    All states after ``good_step`` are abandoned. ``why`` says why no rollback follows.
    """
    rollbacks = group.protection.rollbacks
    restored_step = 0
    # If this attempt has no good checkpoint, suggest the one that the last rollback restored,
    # unless its step is now abandoned too. A rollback records that step as its ``good_step``.
    if rollbacks and rollbacks[-1].good_step <= good_step:
        restored_step = rollbacks[-1].good_step
    group = abandon_states(group, verdict.cause, good_step, bad_step=good_step + 1)
    retry_step = group.checkpoint_step or restored_step
    retry = f"keepstep retry {group.spec.job_id}"
    # Name a step only if the job has a good checkpoint after its start.
    command = f"{retry} --step {retry_step}" if retry_step > group.spec.first_step else retry
    why = f"{why}. To continue, run `{command}`, and add your fix with --set or --working-dir"
    return stop_without_saving(group, now, verdict, Outcome.FAILED, Reason.NON_FINITE, why)


def stop_without_saving(
    group: Group, now: float, verdict: FailureVerdict, outcome: Outcome, reason: Reason, why: str
) -> Stop:
    """Record an incident, and end the group. ``why`` says why no rollback follows."""
    incident = replace(
        _build_incident(group, verdict, now), action=FollowUp.STOP, action_reason=why
    )
    group = put_incident(group, incident)
    group = group.with_event(now, EventReason.FAILURE, incident.message, verdict.rank)
    return Stop(group, Ending(outcome, reason, f"{verdict.evidence}; {why}", save=False))


def _build_incident(group: Group, verdict: FailureVerdict, now: float) -> Incident:
    blamed = group.report_of(verdict.rank)
    return new_incident(group, verdict, blamed.node_id if blamed else verdict.node, now)


def abandon_states(group: Group, cause: FailureCause, good_step: int, bad_step: int) -> Group:
    """Record a rollback that gives up all snapshots and checkpoints after ``good_step``.

    This stops no rank. The next start goes back, in whichever attempt it comes. ``bad_step`` is
    where the fault showed.
    """
    rollback = Rollback(
        cause.value,
        group.spec.attempt,
        group.generation.number,
        max(good_step, group.spec.first_step),
        bad_step,
    )
    group = keep_good_checkpoint(group, rollback.good_step)
    return group.with_protection(
        rollbacks=(*group.protection.rollbacks, rollback)[-KEPT_ROLLBACKS:]
    )


def keep_good_checkpoint(group: Group, good_step: int) -> Group:
    """Make retention keep the newest checkpoint up to ``good_step``.

    That of the newest alarm always stays. Two earlier ones do if ``keep_last`` has room for them.
    """
    steps = tuple(dict.fromkeys((*group.protection.good_steps, good_step)))
    first, *later = steps
    return group.with_protection(good_steps=(first, *later[-2:]))


def drop_abandoned(group: Group, catalog: tuple[CatalogEntry, ...]) -> list[CatalogEntry]:
    """Return the checkpoints that a start may use: those that no rollback has abandoned.

    A checkpoint is ``ruined`` if NaN has spread through its arrays. A rollback for NaN also drops
    those, provided that an intact checkpoint remains. In all other cases, we assume that the job
    holds NaN on purpose, and keep them.
    """
    wanted = [entry for entry in catalog if not group.has_abandoned(entry)]
    is_after_nan = (
        group.is_rolling_back and group.protection.rollbacks[-1].cause == FailureCause.NON_FINITE
    )
    if is_after_nan and any(entry.problem is None and not entry.ruined for entry in wanted):
        return [entry for entry in wanted if not entry.ruined]
    return wanted


def record_rollback_target(group: Group, restore: RestoreOrder, now: float) -> Group:
    """During a rollback, record the state that it goes back to, and tell the user.

    The steps after that state count as progress again when they are repeated.
    """
    if not group.is_rolling_back:
        return group
    text = f"going back to the checkpoint of step {restore.step}"
    if restore.step <= group.spec.first_step:
        text = (
            "the job has written no good checkpoint, so it goes back to its start at step "
            f"{restore.step} and repeats all its steps"
        )
    group = _amend_newest_rollback(group, good_step=restore.step)
    group = group.with_event(now, EventReason.NOTICE, text)
    # Restart budgets refill when the job passes the highest step of its failures. Clear the steps
    # that are now abandoned, or the repeated steps would not count as progress.
    failures = tuple(
        replace(failure, step=None) if (failure.step or 0) > restore.step else failure
        for failure in group.history.failures
    )
    group = group.with_progress(best_step=restore.step or None)
    return group.with_history(failures=failures)


def finish_rollback(group: Group) -> Group:
    """Mark the rollback as done once all ranks train from the good state.

    Until then, a start ignores the snapshots in the nodes' memory. By now the agents have removed
    the abandoned snapshots, so later restarts can use snapshots again.
    """
    if not group.is_rolling_back or not group.is_stepping:
        return group
    rollback = group.protection.rollbacks[-1]
    # These are still the ranks from before the rollback.
    if group.generation.number <= rollback.generation:
        return group
    return _amend_newest_rollback(group, good_step=rollback.good_step, is_done=True)


def _amend_newest_rollback(group: Group, good_step: int, is_done: bool = False) -> Group:
    *earlier, newest = group.protection.rollbacks
    return group.with_protection(
        rollbacks=(*earlier, replace(newest, good_step=good_step, is_done=is_done))
    )
