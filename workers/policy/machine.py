"""PURE: the state machine of a group. No other file enters a state.

``_decide_once`` picks the function of the current state. That function returns one of three things:

- ``group.enter(...)``: the next state, which gets its own decision at once.
- ``Stop``: the next state is ``Stopping``. With an ``Ending``, the attempt ends.
- ``GroupDecision``: actions to repeat until the group sees their effect.

A rule from another file returns ``Stop``, a ``GroupDecision``, a corrected group that is decided
again in the same state, or None. So in ``a or b``, ``b`` applies only if ``a`` has nothing to do.

Invariants
1. A generation begins only when all nodes are fenced: no earlier rank runs there, or can still
   start.
2. A node that is lost, stuck or has a fatal fault is replaced, and no rank starts there. That ends
   the attempt only if it has never trained, or no other node comes.
3. Ranks restore the newest complete step in memory, or else the newest valid checkpoint.
4. Each ending saves the newest valid state first, unless the server forbids it, the attempt was
   refused, or our rules crash.
5. Only the script or its spec fails a job. After any other trouble the attempt is LOST, and the
   server starts another one from storage. Only trouble that needs a person suspends the job.
"""

from dataclasses import replace

from keepstep.protocol.reasons import Reason
from workers.contract.group_spec import grace_period
from workers.contract.messages import Outcome, RankReport
from workers.policy.bookkeeping import add_background_work, record_news
from workers.policy.diagnosis.rank_progress import mark_ended_if_raised
from workers.policy.diagnosis.verdict import OUR_BUG
from workers.policy.endings import (
    accept_end_request,
    await_files,
    end_after_grace,
    end_idle_group,
    find_end_time,
    must_vacate,
    needs_save,
    settle_ending,
    settle_vacate,
)
from workers.policy.final_checkpoint import (
    SaveInProgress,
    SaveOver,
    mark_save_as_tried,
    save_final_checkpoint,
)
from workers.policy.integrity.divergence import handle_divergence
from workers.policy.integrity.replicas import repair_replicas
from workers.policy.model.actions import PauseRanks, StopRanks, TerminateRanks
from workers.policy.model.group import REPEAT_S, Group, GroupDecision, Stop, Transition, wait
from workers.policy.model.observation import GroupObservation, list_rank_reports
from workers.policy.model.states import (
    Ended,
    Ending,
    Gathering,
    Launching,
    Need,
    Pausing,
    Restoring,
    Saving,
    Stopping,
    Terminating,
    Training,
)
from workers.policy.recovery import readiness
from workers.policy.recovery.budget import explain_forbidden_restart, obeys_max_restarts
from workers.policy.recovery.node_replacement import (
    await_active_nodes,
    await_other_node,
    blame_unusable_nodes,
    can_train_on,
    must_save_first,
)
from workers.policy.recovery.planned_moves import (
    finish_move,
    has_checkpoint_work,
    have_paused,
    must_save_now,
    plan_move,
)
from workers.policy.recovery.rank_watch import (
    check_completion,
    check_exits,
    check_nodes,
    check_state,
    watch_progress,
)
from workers.policy.recovery.readiness import await_storage
from workers.policy.recovery.rehearsal import add_rehearsal_kill, stop_after_rehearsal
from workers.policy.recovery.restore_choice import Launch, await_ranks, await_state, choose_restore

Ranks = tuple[RankReport, ...]


def decide_group(group: Group, observation: GroupObservation, now: float) -> GroupDecision:
    """Return the group's next state, and what to do now. ``now`` is Unix time in seconds.

    A new group begins in ``Gathering``.
    """
    group, observation, new_tasks = record_news(group, observation, now)
    while True:
        match _decide_once(group, observation, now):
            case GroupDecision() as decision:
                return add_background_work(decision, observation, new_tasks, now)
            case Stop(stopped, ending):
                outage = None if ending else stopped.state.storage_wait
                group = stopped.enter(Stopping(now, ending, storage_wait=outage))
            case Group() as changed:
                group = changed


def refuse_start(group: Group, reason: Reason, problem: str, now: float) -> Group:
    """End an attempt whose coordinator cannot run as the job demands."""
    ending = Ending(Outcome.LOST, reason, problem, save=False)
    return group if group.ending else group.enter(Stopping(now, ending))


def abort_group(group: Group, error: Exception, now: float) -> Group:
    """End the attempt from any state, because ``decide_group`` has raised ``error``.

    The rules cannot be trusted to stop or save. So the server removes the ranks, and starts another
    attempt from the newest checkpoint. An earlier ending stands, unless it is a success whose final
    state is not stored yet.
    """
    if isinstance(group.state, Ended):
        return group
    ending = group.ending
    if ending is None or group.is_finishing:
        text = f"KeepStep's recovery rules raised {error!r}; {OUR_BUG}"
        ending = Ending(Outcome.LOST, Reason.INTERNAL_ERROR, text)
    return group.enter(Ended(now, replace(ending, save=False, ended_at=now)))


def _decide_once(group: Group, observation: GroupObservation, now: float) -> Transition:
    if isinstance(group.state, Ended):
        return GroupDecision(group, (), group.state.ending.reason)
    group = accept_end_request(group, observation, now)
    # Weights that are NaN stop the ranks for a rollback, even after they have all succeeded. So do
    # replicas that differ. If that has not helped, the attempt ends.
    result = handle_divergence(group, observation, now)
    if result is None and group.is_finishing:
        result = repair_replicas(group, now)
    if result is not None:
        return result
    # Only ranks that train get SIGTERM and a grace period before they end on request.
    has_ranks = isinstance(group.state, Training | Pausing | Terminating)
    if group.end_request and not group.ending and not has_ranks:
        return end_idle_group(group)
    match group.state:
        case Gathering():
            return _gather(group, observation, now)
        case Restoring() as state:
            return _restore(group, state, observation, now)
        case Launching():
            return _launch(group, observation, now)
        case Training():
            return _train(group, observation, now)
        case Pausing() as state:
            return _await_pause(group, state, observation, now)
        case Terminating() as state:
            return _await_exit(group, state, observation, now)
        case Stopping() as state:
            return _stop(group, state, observation, now)
        case state:
            assert isinstance(state, Saving)
            return _save(group, state, observation, now)


def _gather(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Wait until enough nodes can start ranks. A wait that passes its limit loses the attempt.

    If no node is free to replace a broken one, the group saves once, and comes back here. It then
    shrinks if it may. Otherwise it loses the attempt after a minute, and so frees that node.
    """
    if must_vacate(group):  # the group is preempted, or its nodes go away
        return group.enter(Saving(now))
    if result := blame_unusable_nodes(group, observation, now):
        return result
    if must_save_first(group, observation, now):
        return group.enter(Saving(now))
    obstacle = (
        await_active_nodes(group, observation, now)  # replaces nodes, shrinks or grows
        or readiness.await_agents(group, observation, now)
        or await_storage(group, observation, now)
        or readiness.await_cleanup(group, observation, now)
        or readiness.await_backoff(group, observation, now)
        or await_other_node(group, observation, now)
        or readiness.await_launchers(group, observation, now)
        or readiness.await_network(group, observation, now)  # of the agents, not of the GPUs
    )
    if obstacle is not None:
        return obstacle
    is_limited = not group.spec.restart.enabled or obeys_max_restarts(group, now)
    refusal = explain_forbidden_restart(group) if is_limited else ""
    if group.generation.number >= 0 and refusal:  # as after a drain
        text = f"the ranks had to stop; {refusal}"
        return Stop(group, Ending(Outcome.FAILED, Reason.BUDGET_SPENT, text))
    # If another process answers for one of these agents later, that agent has restarted.
    incarnations = {
        agent.index: agent.status.incarnation for agent in observation.agents if agent.status
    }
    return replace(group, incarnations=incarnations).enter(Restoring(now))


def _restore(
    group: Group, state: Restoring, observation: GroupObservation, now: float
) -> Transition:
    """Choose the newest valid state. If that is a checkpoint, let all nodes read and verify it."""
    if must_vacate(group):
        return group.enter(Saving(now))
    if group.membership.lost or group.broken_nodes:
        return Stop(group)
    result = choose_restore(group, state, observation, now)
    return result.group.enter(Launching(now)) if isinstance(result, Launch) else result


def _launch(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Start the ranks, and hold them until every node has verified their state.

    If a node cannot complete a step from memory, they stop, and that step is not chosen again.
    """
    ranks = _list_ranks(group, observation, now)
    return (
        check_nodes(group, observation, ranks, now)
        or await_ranks(group, observation, now)
        or check_exits(group, observation, ranks, now)
        or await_state(group, observation, now)
        or group.enter(Training(now))
    )


def _train(group: Group, observation: GroupObservation, now: float) -> Transition:
    """Watch the ranks. Pause them if better nodes are ready, or the group must give up nodes.

    Ranks without snapshots cannot pause, so they go to ``Terminating`` instead. A rehearsal kills
    a rank, which then is a failure like any other.
    """
    ranks = _list_ranks(group, observation, now)
    if result := _interrupt_ranks(group, observation, ranks, now):
        return result
    result = _watch_ranks(group, observation, ranks, now)
    if isinstance(result, Stop):
        return result
    group, move = plan_move(result.group, observation, ranks, now)
    if move is not None:
        return group.enter(move)
    return add_rehearsal_kill(replace(result, group=group), observation, ranks)


def _await_pause(
    group: Group, state: Pausing, observation: GroupObservation, now: float
) -> Transition:
    """Let the ranks train up to the pause. That needs no deadline, because a hang stops them."""
    ranks = _list_ranks(group, observation, now)
    if result := _interrupt_ranks(group, observation, ranks, now):
        return result
    if have_paused(ranks, now):
        if state.save and has_checkpoint_work(group, observation, now):
            return wait(group, now, "SavingBeforeShrinking")
        return finish_move(group, now, now)
    result = _watch_ranks(group, observation, ranks, now)
    if isinstance(result, Stop):
        return result
    return replace(
        result, actions=(*result.actions, PauseRanks(group.generation.number, state.step))
    )


def _interrupt_ranks(
    group: Group, observation: GroupObservation, ranks: Ranks, now: float
) -> Transition | None:
    """Handle what cannot wait for the next step, or for a checkpoint that is being written."""
    request = group.end_request
    if request and any(rank.ended_at is None for rank in ranks):
        group = group.enter(Terminating(now))
        terminate = TerminateRanks(group.generation.number)  # even without a grace period
        return GroupDecision(group, (terminate,), "GraceRunning", now + request.grace_s)
    if must_save_now(group, observation, now):  # a node is about to shut down
        return Stop(group)
    # ``check_nodes`` stops the ranks for a lost node and for a fatal fault, such as an XID.
    return (
        check_state(group, ranks, now)
        or stop_after_rehearsal(group, ranks, now)
        or check_nodes(group, observation, ranks, now)
    )


def _watch_ranks(
    group: Group, observation: GroupObservation, ranks: Ranks, now: float
) -> GroupDecision | Stop:
    """Stop ranks that have failed, finished or hang.

    If a GPU may be the cause, the nodes' health is read first. Each failure costs restart budget,
    and repeats delay the next start. A spent budget loses the attempt, or fails the job if its
    script is to blame. An outage of the GPU network shows only as hangs, so the ranks restart again
    and again, also in new attempts. After two hours without a step, the job is suspended.
    """
    return (
        check_exits(group, observation, ranks, now)
        or check_completion(group, observation, ranks, now)
        or watch_progress(group, observation, ranks, now)
    )


def _await_exit(
    group: Group, state: Terminating, observation: GroupObservation, now: float
) -> Transition:
    """Give the ranks their grace period after SIGTERM. How they exit is no failure."""
    ranks = _list_ranks(group, observation, now)
    request = group.end_request
    if request is None and (result := check_nodes(group, observation, ranks, now)):
        return result
    grace_s = request.grace_s if request else grace_period(group.spec.timeouts.grace_s, ranks)
    deadline = state.since + grace_s
    all_ended = len(ranks) == group.spec.world_size and all(rank.ended_at for rank in ranks)
    if not all_ended and now < deadline:
        terminate = TerminateRanks(group.generation.number)
        return GroupDecision(group, (terminate,), "GraceRunning", min(now + REPEAT_S, deadline))
    return end_after_grace(group, ranks, now) if request else finish_move(group, state.since, now)


def _stop(group: Group, state: Stopping, observation: GroupObservation, now: float) -> Transition:
    """Kill the ranks. A save needs only the reachable nodes fenced, but a restart needs all.

    A process that survives SIGKILL runs no more code, so it counts as ended. It makes its node
    stuck, which ``Gathering`` replaces. Only an agent that confirms nothing loses the attempt.
    """
    if state.ending is not None or must_vacate(group):
        if readiness.have_reachable_nodes_stopped(group, observation, now):
            return group.enter(Saving(now, state.ending))
    elif result := blame_unusable_nodes(group, observation, now):
        return result
    elif not readiness.list_unfenced_agents(group, observation, now):
        return group.enter(Gathering(now, Need.LAUNCHERS, storage_wait=state.storage_wait))
    elif result := readiness.give_up_stopping(group, observation, now):
        return result
    return wait(group, now, "StoppingRanks", StopRanks(group.generation.number))


def _save(group: Group, state: Saving, observation: GroupObservation, now: float) -> Transition:
    """Write the newest state to storage. Then end the attempt, or let it train on.

    With an ending, such as a suspend, the group waits out an outage of storage, unless the job is
    canceled. Without one, it ends only if it must vacate, and the save has worked. Otherwise, as
    when it has saved because no node is free, it returns to ``Gathering`` through ``Stopping``.
    """
    if state.ending is not None and not state.ending.save:
        ending = replace(state.ending, ended_at=state.ending.ended_at or find_end_time(group, now))
        return await_files(group, observation, now) or group.enter(Ended(now, ending))
    if state.ending is None and can_train_on(group, now):  # the reason for this save is gone
        return Stop(group)
    is_wanted = needs_save(group, observation)
    result = save_final_checkpoint(group, state, observation, now) if is_wanted else SaveOver()
    if isinstance(result, SaveInProgress):
        return wait(group, now, "WritingFinalCheckpoint", *result.actions)
    settle = settle_vacate if state.ending is None else settle_ending
    group, settled = settle(group, result.problem, now)
    if settled is None:
        return Stop(mark_save_as_tried(group, observation))
    return group.enter(Saving(now, settled))  # ``settled.save`` is False: only files are left


def _list_ranks(group: Group, observation: GroupObservation, now: float) -> Ranks:
    return tuple(mark_ended_if_raised(rank, now) for rank in list_rank_reports(group, observation))
