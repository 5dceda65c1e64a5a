"""PURE: says how an attempt ends, and what the result of its last save changes about that.

A group that vacates gives up its nodes, so that its job returns to the queue. Its ranks pause
inside ``run.step``, so the code after the script's loop never runs. If the save then fails, they
restart in place, so a preemption never costs a step.
"""

import signal
from dataclasses import replace

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.protocol.reasons import COPIES_BLOCK, EventReason, Reason
from keepstep.protocol.report import RankPhase
from workers.contract.messages import FollowUp, Outcome, RankReport
from workers.policy.active_nodes import choose_active_nodes
from workers.policy.diagnosis.incidents import put_incident
from workers.policy.final_checkpoint import SAVE_STALL_S
from workers.policy.model.group import Group, GroupDecision, Stop, wait
from workers.policy.model.observation import (
    GroupObservation,
    find_storage_problem,
    is_copying_files,
    list_responding_statuses,
    measure_idle_s,
)
from workers.policy.model.states import Ending, Launching

ON_REQUEST = Ending(Outcome.STOPPED, Reason.CANCELLED, "ended on request")
SUCCESS = Ending(Outcome.SUCCEEDED, Reason.COMPLETED, "all ranks exited with code 0")
NO_TRAINER = (
    "The job has `framework: {0}`, but KeepStep saw no Trainer of {0} train, "
    "so it saved no state. If the script has its own loop, use `framework: "
    "pytorch` and run.restore. If a shell script sets PYTHONPATH, keep the old value in it"
)
# A request to save and end waits this long for the first snapshots of new active nodes.
SETTLE_S = 300.0
SHORT_OUTAGE_S = 60.0  # a cancel stops waiting for them once the storage has been away for longer


def needs_save(group: Group, observation: GroupObservation) -> bool:
    """Return whether the group should write its newest state. A forced cancel forbids that."""
    request = observation.end_request or group.end_request
    is_forbidden = request is not None and not request.save and not group.is_finishing
    return group.may_hold_state and not is_forbidden


def settle_ending(group: Group, problem: str | None, now: float) -> tuple[Group, Ending]:
    """Return the attempt's final ending after its last save. ``problem``: why that has failed."""
    assert group.ending is not None
    ending = replace(group.ending, save=False)
    if problem is None:
        return _report_success(group, ending, now) if group.is_finishing else (group, ending)
    ending = replace(ending, unsaved=problem)
    if group.is_finishing:
        ending = _explain_unsaved_success(group, ending)
    text = f"the final checkpoint was not written: {problem}"
    return group.with_event(now, EventReason.CHECKPOINT_FAILED, text), ending


def _report_success(group: Group, ending: Ending, now: float) -> tuple[Group, Ending]:
    group = _warn_of_missing_steps(group, now)
    group = _warn_of_final_nan(group, now)
    if group.spec.world_size == 1:
        message = f"the {group.spec.role_of(0) or 'rank'} exited with code 0"
    else:
        message = f"all {group.spec.world_size} ranks exited with code 0"
    return group, replace(ending, message=message + _describe_lack_of_new_steps(group))


def _explain_unsaved_success(group: Group, ending: Ending) -> Ending:
    text = f"{ending.message}, but the final checkpoint could not be written: {ending.unsaved}"
    ending = replace(ending, message=text)
    if group.state.storage_wait is None:
        return ending
    # The group has given up a wait for its storage, so the last steps must run again.
    if group.end_request:
        return replace(ending, outcome=Outcome.STOPPED, reason=Reason.CANCELLED)
    return replace(ending, outcome=Outcome.LOST, reason=Reason.STORAGE_UNAVAILABLE)


def _warn_of_missing_steps(group: Group, now: float) -> Group:
    """Warn if a successful job has shown no training, which may mean a wrong setup.

    There are two cases. The spec names a trainer library, but no trainer ever ran. Or the job has
    no step, no checkpoint and no check of its results.
    """
    spec = group.spec
    progress = group.progress
    # A trainer that has stepped down did run, but without KeepStep's snapshots.
    saw_trainer = progress.reports_steps or group.protection.has_stepped_down
    expects_trainer = FRAMEWORKS[spec.framework].base  # it is a trainer on top of a framework
    if expects_trainer and not saw_trainer:
        return group.with_event(now, EventReason.STATE_NOT_SAVED, NO_TRAINER.format(spec.framework))
    has_steps = progress.best_step is not None or progress.counted_step is not None
    checks_results = spec.success.steps or spec.success.files or spec.outputs
    has_checkpoints = group.inventory.checkpoints or spec.restart.resume
    if not (has_steps or has_checkpoints or checks_results or spec.in_place):
        text = (
            "all ranks exited with code 0, but the job reported no step and wrote no checkpoint. "
            "Set `outputs` in the spec to check results"
        )
        group = group.with_event(now, EventReason.NOTICE, text)
    return group


def _warn_of_final_nan(group: Group, now: float) -> Group:
    """Warn if the last metrics are NaN, and no sample has shown valid weights since.

    A study's trial gets no warning, because it reports NaN as its result.

    ``nonfinite_since`` is the step since which a rank's metrics are NaN or infinite, and
    ``finite_step`` the last step at which a sample of its weights was valid.
    """
    ranks = [rank for rank in group.ranks if (rank.nonfinite_since or 0) > (rank.finite_step or 0)]
    if not ranks or group.spec.trial:
        return group
    rank = ranks[0]
    names = ", ".join(name for name, _ in rank.nonfinite)
    text = (
        f"rank {rank.rank} reported NaN or infinite values of {names} from step "
        f"{rank.nonfinite_since} to the end. The weights may be ruined, so check the result. "
        "Set restart.stop_on_nan to make such a job fail"
    )
    return group.with_event(now, EventReason.DIVERGED, text, rank.rank)


def _describe_lack_of_new_steps(group: Group) -> str:
    """Return a remark if a job that started from another job's checkpoint made no step."""
    origin = group.spec.origin
    if origin is None or group.restore is None or group.restore.step != origin.step:
        return ""
    if any((rank.step or 0) > origin.step for rank in group.ranks):
        return ""
    return f"; it started from step {origin.step} and made no new step"


def accept_end_request(group: Group, observation: GroupObservation, now: float) -> Group:
    """Take the server's request to end, unless new nodes must first get the state to save."""
    request = observation.end_request
    if request is None or request == group.end_request:
        return group
    waited_s = now - request.at
    if isinstance(group.state, Launching):  # a fetch of the state may take any time
        waited_s = measure_idle_s(observation, now, request.at)
    must_wait = request.save and waited_s < SETTLE_S and _is_changing_nodes(group)
    if must_wait and (request.will_resume or not _is_change_stalled(group, now)):
        return group
    return replace(group, end_request=request)


def _is_changing_nodes(group: Group) -> bool:
    membership = group.membership
    is_fetching = isinstance(group.state, Launching) and group.restore and group.restore.pending
    has_replacement = membership.lost and membership.spares
    lacks_state = membership.has_just_changed and not (group.is_training and group.is_stepping)
    return group.ending is None and bool(is_fetching or lacks_state or has_replacement)


def _is_change_stalled(group: Group, now: float) -> bool:
    """Return whether the group waits out a long outage of storage, or lacks nodes."""
    outage = group.state.storage_wait
    if outage is not None and now - outage.since > SHORT_OUTAGE_S:
        return True
    expects_node = any(spare.warming_since is not None for spare in group.membership.spares)
    return bool(group.membership.lost) and not expects_node and not choose_active_nodes(group, now)


def end_idle_group(group: Group) -> Stop:
    """End a group that is not training, at the server's request."""
    assert group.end_request is not None
    save = group.end_request.save and group.may_hold_state
    return Stop(group, replace(ON_REQUEST, save=save))


def end_after_grace(group: Group, ranks: tuple[RankReport, ...], now: float) -> Stop:
    """End a group at the server's request, once its ranks have had their grace period."""
    request = group.end_request
    assert request is not None
    if len(ranks) < group.spec.world_size or any(rank.ended_at is None for rank in ranks):
        text = f"ranks still ran after the grace period of {request.grace_s:g} s; sent SIGKILL"
        group = group.with_event(now, Reason.STOPPING, text + _describe_crashed_rank(ranks))
    if request.save and group.may_hold_state:
        return Stop(group, ON_REQUEST)
    return Stop(_report_unsaved(group, ranks, now), replace(ON_REQUEST, save=False))


def _describe_crashed_rank(ranks: tuple[RankReport, ...]) -> str:
    """Name a rank that crashed in the grace period, because others may have waited for it."""
    for rank in ranks:
        if rank.ended_at is None or rank.exit_code == 0 or rank.signal == signal.SIGTERM:
            continue
        if rank.signal is None:
            how = f"exited with code {rank.exit_code}"
        else:
            how = f"died of signal {rank.signal}"
        return f". They may have waited for rank {rank.rank}, which had {how}"
    return ""


def _has_saved(rank: RankReport) -> bool:
    """Return whether a rank has saved after SIGTERM. Without steps, only its exit code tells."""
    return rank.phase is RankPhase.DONE if rank.reports_steps else rank.exit_code == 0


def _report_unsaved(group: Group, ranks: tuple[RankReport, ...], now: float) -> Group:
    """Record an event for ranks that did not save their newest step after SIGTERM."""
    unsaved = [rank for rank in ranks if not _has_saved(rank)]
    if not unsaved:
        return group
    first = unsaved[0]
    if first.reports_steps:
        how = "ended without saving"
        where = f"rank {first.rank} was at step {first.step or 0}, phase {first.phase}"
    else:
        how = "ended by a signal or with an error"
        where = "the script reports no steps"
    step = group.stored_step
    kept = f"the newest checkpoint has step {step}" if step else "there is no checkpoint"
    names = ", ".join(str(rank.rank) for rank in unsaved[:8])
    text = f"rank{'' if len(unsaved) == 1 else 's'} {names} {how}: {where}; {kept}"
    return group.with_event(now, Reason.STOPPING, text, first.rank)


def lose_attempt(group: Group, reason: Reason, message: str) -> Stop:
    """End the attempt as lost, so that the server starts another one from storage."""
    if group.recovery is not None:
        incident = group.recovery.incident
        why = "" if message == incident.evidence else message
        group = put_incident(group, replace(incident, action=FollowUp.RELAUNCH, action_reason=why))
    has_no_new_state = group.has_never_trained and reason is Reason.NODE_LOST
    return Stop(group, Ending(Outcome.LOST, reason, message, save=not has_no_new_state))


def _must_await_upload(group: Group, observation: GroupObservation, now: float) -> bool:
    """Return whether the group must stay until an object store accepts the script's files.

    The group stays while a responding node retries an upload. A canceled job does not wait.
    Neither does a job that must urgently leave nodes that are going away, unless a node that got
    SIGTERM still has time until its deadline.
    """
    request = observation.end_request or group.end_request
    is_canceled = request is not None and not request.will_resume
    must_free_nodes = group.membership.vacate is not None and group.membership.vacate.urgent
    has_time = any(now < shutdown.deadline for shutdown in observation.shutdowns.values())
    if is_canceled or (must_free_nodes and not has_time):
        return False
    return any(status.retries_files for status in list_responding_statuses(observation))


def await_files(group: Group, observation: GroupObservation, now: float) -> GroupDecision | None:
    """Keep an ending group until the script's files are in storage. Return None once they are."""
    if _must_await_upload(group, observation, now):
        problem = find_storage_problem(group, observation, needs_writes=True)
        waiting = group if problem is None else group.with_storage_wait(now, problem)
        return wait(waiting, now, "WaitingForStorage")
    idle_s = measure_idle_s(observation, now, group.state.since)
    if is_copying_files(observation) and idle_s <= SAVE_STALL_S:
        return wait(group.with_state(storage_wait=None), now, "CopyingFiles")
    return None


def find_end_time(group: Group, now: float) -> float:
    """Return when the last rank ended, or ``now`` if not all have reported their end."""
    ends = [rank.ended_at for rank in group.ranks if rank.ended_at is not None]
    return max(ends) if ends and len(ends) == len(group.ranks) else now


def must_vacate(group: Group) -> bool:
    """Return whether the group should save and end now. New nodes must first get the state."""
    return group.membership.should_vacate and not group.membership.has_just_changed


def lacks_snapshot_memory(observation: GroupObservation) -> bool:
    """Return whether a node has warned that its ranks lack the memory for their snapshots."""
    for agent in observation.agents:
        notes = agent.status.notes if agent.status else ()
        for _, reason, text in notes:
            # The same reason also warns that snapshots now pause training for longer. Such a
            # warning contains the sentence COPIES_BLOCK, and says nothing about memory.
            if reason == EventReason.SNAPSHOTS_DEGRADED and COPIES_BLOCK not in text:
                return True
    return False


def refuse_if_saving_would_fail(group: Group, observation: GroupObservation, now: float) -> Group:
    """Refuse to give up the nodes if saving would probably fail, before any rank is disturbed.

    An urgent request cannot be refused, because its nodes go away in any case.
    """
    if group.membership.vacate is not None and group.membership.vacate.urgent:
        return group
    if group.checkpointing.failures or observation.storage_hangs:
        return _refuse(group, now, "its last checkpoint could not be written")
    if lacks_snapshot_memory(observation):
        return _refuse(group, now, "its snapshots lack memory")
    return group


def _refuse(group: Group, now: float, why: str) -> Group:
    """Record that the group keeps its nodes, because it cannot save its state, and say why."""
    assert group.membership.vacate is not None
    text = (
        f"{group.membership.vacate.why}, but the job cannot save its state, so it keeps running: "
        f"{why}"
    )
    return group.with_membership(vacate_refusal=why).with_event(
        now, EventReason.NODES_CHANGED, text
    )


def settle_vacate(group: Group, problem: str | None, now: float) -> tuple[Group, Ending | None]:
    """Return the ending of a group that has saved to give up its nodes; None if it keeps them.

    ``problem``: why the save has failed.
    """
    vacate = group.membership.vacate
    if vacate is None or not group.membership.should_vacate:  # none was asked for, or no longer
        return group, None
    checkpoints = group.inventory.checkpoints
    if problem is None and checkpoints and checkpoints[-1].url in group.inventory.damaged_urls:
        problem = "its checkpoint was damaged when it was read back"
    if problem is not None:
        return _refuse(group, now, problem), None
    return group, Ending(Outcome.STOPPED, Reason.PREEMPTED, vacate.why, save=False)


def end_undersized_group(group: Group, why: str) -> Stop:
    """End an attempt that has started on too few nodes for its script.

    It saves nothing, because the job could not restore that state at its full size.
    """
    text = (
        f"the job started on {len(group.spec.nodes)} of {group.spec.resources.nodes} nodes, "
        f"but {why}"
    )
    return Stop(group, Ending(Outcome.STOPPED, Reason.WAITING_FOR_NODES, text, save=False))
