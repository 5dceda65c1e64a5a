"""PURE: chooses the state that the next generation restores, and gets it to the ranks.

The newest valid state is used, from any node's memory or from storage. An older one is used only if
the newer ones are damaged, unwanted or out of reach, and an event says so. Nodes stage a checkpoint
before the launch: they copy it into shared memory. A step in memory is ``pending`` while the ranks
start and wait for it:

    LaunchGeneration -> FetchState
        -> every node has verified the step -> AllowRestore
        -> a node cannot complete it -> StopRanks, and the next best state

Older steps and leaving nodes stay until every node has the step. A step that fails costs no restart
budget and blames no node. That cannot repeat, because the step is not chosen again.
"""

from dataclasses import dataclass, replace

from keepstep.common.formatting import format_quantity, join_sentences
from keepstep.protocol.reasons import EventReason, Reason
from keepstep.protocol.report import Source
from keepstep.protocol.sanitizing import quote_job_text
from workers.contract.agent_messages import CatalogEntry, RestoreOrder, RestoreRejection
from workers.contract.messages import Outcome
from workers.policy.diagnosis.incidents import (
    amend_incident,
    count_lost_steps,
    describe_doubt,
    describe_resume,
)
from workers.policy.endings import lose_attempt
from workers.policy.integrity.rollback import drop_abandoned, record_rollback_target
from workers.policy.integrity.verification import (
    begin_resume,
    choose_older_step,
    complete_incidents,
    judge_resume,
    warn_of_skipped_code,
)
from workers.policy.model.actions import (
    AllowRestore,
    ChangeActiveNodes,
    CoordinatorAction,
    FetchState,
    LaunchGeneration,
    ReadCatalog,
    StageCheckpoint,
    StopRanks,
)
from workers.policy.model.group import Group, GroupDecision, Stop, Transition, wait
from workers.policy.model.group_state import Generation
from workers.policy.model.observation import (
    AgentObservation,
    GroupObservation,
    are_all_ranks_stopped,
    find_storage_problem,
    is_awaiting_launch,
    is_copying_files,
    list_state_holders,
    measure_idle_s,
)
from workers.policy.model.states import Ending, Restoring
from workers.policy.recovery.on_failure import (
    LAUNCH_S,
    find_node_failure,
    handle_failure,
    judge_start_problem,
    launch_timeout_verdict,
)
from workers.policy.recovery.readiness import STOP_LIMIT_S, give_up_stopping
from workers.policy.restore_plan import (
    find_state_in_memory,
    newest_generation,
    report_lost_state,
    skip_damaged,
)

STORAGE_S = 60.0  # wait this long for storage that does not respond or cannot read a checkpoint


@dataclass(frozen=True)
class Launch:
    """The state is chosen, and ``group`` has the next generation."""

    group: Group


RestoreChoice = Launch | Transition


def choose_restore(
    group: Group, state: Restoring, observation: GroupObservation, now: float
) -> RestoreChoice:
    """Take the next step toward the state that the ranks restore."""
    failure = find_node_failure(group, observation, now)
    if failure is not None:
        # This counts as a generation, so that budgets apply if reading the state kills agents.
        group = group.with_generation(number=newest_generation(group, observation) + 1)
        return handle_failure(replace(group, restore=None), now, failure)
    if not are_all_ranks_stopped(observation):
        stop = StopRanks(group.generation.number)
        return give_up_stopping(group, observation, now) or wait(group, now, "StoppingRanks", stop)
    if state.checkpoint is None:
        return _locate_state(group, observation, now)
    return _stage_checkpoint(group, state.checkpoint, observation, now)


def _locate_state(group: Group, observation: GroupObservation, now: float) -> RestoreChoice:
    """Find the state to restore: in the nodes' memory if that is the newest, else in storage."""
    # Nodes that leave the job offer their snapshots too, but we don't wait forever for them.
    awaited_agents = (
        list_state_holders(group, observation)
        if now - group.state.since < STOP_LIMIT_S
        else observation.agents
    )
    if not all(_has_adopted_active_nodes(group, agent) for agent in awaited_agents):
        return wait(group, now, "Regrouping", ChangeActiveNodes(group.spec.active_indexes))
    newest_in_memory = find_state_in_memory(group, observation)
    # Skip storage if memory has the newest state.
    if newest_in_memory and newest_in_memory.step >= (group.checkpoint_step or 0):
        return _launch_from(group, observation, now, newest_in_memory)
    # Reading the catalog may also show that we must not use the folder, or that the job has ended.
    if observation.folder_refusal is not None:
        return _fail(group, Reason.CANNOT_START, observation.folder_refusal)
    ended = observation.run_ended
    if ended is not None:
        text = (
            f"the job had already ended when its cluster was lost: {quote_job_text(ended.message)}"
        )
        return Stop(group, Ending(ended.outcome, ended.reason, text, save=False, ended_at=ended.at))
    if observation.catalog is None:
        if now - group.state.since > STORAGE_S:
            problem = observation.catalog_problem or "storage does not respond"
            why = f"checkpoints cannot be listed: {problem}"
            return _handle_storage_outage(group, observation, now, why)
        return wait(group, now, "ReadingCatalog", ReadCatalog(group.state.since))
    return _restore_from_storage(group, observation, now, observation.catalog, newest_in_memory)


def _fail(group: Group, reason: Reason, message: str) -> Stop:
    return Stop(group, Ending(Outcome.FAILED, reason, message, save=False))


def _has_adopted_active_nodes(group: Group, agent: AgentObservation) -> bool:
    """Return whether a node has no ranks, and has sorted its snapshots for the active nodes."""
    if agent.status is None or not agent.status.stopped:
        return False
    return agent.status.active_nodes_hash in (None, group.spec.active_nodes_hash)


def _restore_from_storage(
    group: Group,
    observation: GroupObservation,
    now: float,
    catalog: tuple[CatalogEntry, ...],
    newest: RestoreOrder | None,
) -> RestoreChoice:
    """Restore the newest undamaged checkpoint, unless ``newest``, the state in memory, is as new.

    If there are only damaged ones, the job fails. If there are none, it starts from zero.
    """
    # Excluded checkpoints have turned out to be damaged in this attempt.
    excluded_urls = group.inventory.excluded_urls
    candidates = [
        entry for entry in drop_abandoned(group, catalog) if entry.url not in excluded_urls
    ]
    undamaged = [entry for entry in candidates if not entry.is_damaged]
    if newest is not None and not any(entry.step > newest.step for entry in undamaged):
        return _launch_from(group, observation, now, newest)
    if undamaged:
        chosen = undamaged[0]
        for damaged in candidates[: candidates.index(chosen)]:
            group = skip_damaged(group, now, damaged)
        # It is not damaged, but it may be unreadable now, or unsuited to this job.
        if chosen.problem is not None:
            return _handle_rejection(
                group, observation, now, chosen, ReadCatalog(group.state.since)
            )
        checkpoint = _build_restore_order(group, chosen)
        return group.with_state(since=now, checkpoint=checkpoint, unreadable_since=None)
    damaged_entries = [*group.inventory.excluded, *candidates]
    if damaged_entries:
        listed = "; ".join(f"step {entry.step}: {entry.problem}" for entry in damaged_entries[:10])
        message = (
            f"no checkpoint can be restored, and starting from zero would lose all steps. {listed}"
        )
        return _fail(group, Reason.NO_VALID_CHECKPOINT, message)
    return _start_from_zero(group, observation, now, catalog)


def _start_from_zero(
    group: Group, observation: GroupObservation, now: float, catalog: tuple[CatalogEntry, ...]
) -> RestoreChoice:
    """Start without a state, unless a committed checkpoint is missing."""
    # The checkpoints are not missing if a rollback has abandoned them. But a job with an
    # ``origin`` starts from another job's checkpoint, and so never from zero.
    if group.spec.origin is None and any(map(group.has_abandoned, catalog)):
        return _launch_from(group, observation, now, RestoreOrder(Source.NONE, step=0))
    steps = [checkpoint.step for checkpoint in group.inventory.checkpoints]
    committed_step = max([group.spec.committed_step, *steps])
    if committed_step:
        where = "storage"
        # This attempt has committed no checkpoint, so name the source of the ``origin``.
        if group.spec.origin is not None and not group.inventory.checkpoints:
            where = f"storage of {group.spec.origin.source}"
        message = (
            f"the checkpoint of step {committed_step} is missing from {where}. "
            "Put it back and retry the job, or submit a new one"
        )
        return _fail(group, Reason.NO_VALID_CHECKPOINT, message)
    return _launch_from(group, observation, now, RestoreOrder(Source.NONE, step=0))


def _build_restore_order(group: Group, entry: CatalogEntry) -> RestoreOrder:
    old_world_size = None if entry.world_size == group.spec.world_size else entry.world_size
    return RestoreOrder(Source.STORAGE, entry.step, entry.url, old_world_size)


def _handle_rejection(
    group: Group,
    observation: GroupObservation,
    now: float,
    entry: CatalogEntry,
    retry: CoordinatorAction,
) -> RestoreChoice:
    """Handle an undamaged checkpoint that cannot be restored now.

    We don't fall back to an older one, because that would lose steps. If storage cannot read it,
    the action ``retry`` is repeated for STORAGE_S.
    """
    assert entry.problem is not None
    why = f"step {entry.step} at {entry.url}: {entry.problem}"
    if entry.problem.why is RestoreRejection.UNSUITED:
        return _fail(group, Reason.NO_VALID_CHECKPOINT, why)
    if entry.problem.why is RestoreRejection.NO_ROOM:
        return lose_attempt(group, Reason.CANNOT_START, why)
    # Storage cannot read it. Tell the user once, and count STORAGE_S from now.
    assert isinstance(group.state, Restoring)
    unreadable_since = group.state.unreadable_since
    if unreadable_since is None:
        remedy = (
            "If it cannot be repaired, delete its folder, and KeepStep uses an older checkpoint"
        )
        text = f"{why}. KeepStep keeps trying for {STORAGE_S:.0f} s. {remedy}"
        group = group.with_state(unreadable_since=now).with_event(
            now, EventReason.STATE_UNUSABLE, text
        )
    elif now - unreadable_since > STORAGE_S:
        return _handle_storage_outage(group, observation, now, why)
    return wait(group, now, "CheckpointUnreadable", retry)


def _handle_storage_outage(
    group: Group, observation: GroupObservation, now: float, why: str
) -> RestoreChoice:
    """Use an older state from memory if there is one. Otherwise the attempt is lost."""
    newest = find_state_in_memory(group, observation)
    if newest is None:
        return lose_attempt(group, Reason.STORAGE_UNAVAILABLE, why)
    group = group.with_event(
        now,
        Reason.STORAGE_UNAVAILABLE,
        f"{why}. Training continues from step {newest.step} in the nodes' memory instead",
    )
    return _launch_from(group, observation, now, newest)


def _stage_checkpoint(
    group: Group, restore: RestoreOrder, observation: GroupObservation, now: float
) -> RestoreChoice:
    """Let all nodes copy the chosen checkpoint into shared memory and verify it, then launch.

    If it is damaged, go back and choose another.
    """
    assert restore.url is not None
    url = restore.url
    problem_by_node = {  # None: the node has the checkpoint
        agent.index: agent.status.staged[url]
        for agent in observation.agents
        if agent.status and url in agent.status.staged
    }
    problems = [answer for answer in problem_by_node.values() if answer is not None]
    most_certain_first = list(RestoreRejection)
    problem = min(problems, key=lambda answer: most_certain_first.index(answer.why), default=None)
    limit_s = group.spec.timeouts.start_s
    all_answered = len(problem_by_node) == len(observation.agents)
    if problem is not None:
        entry = CatalogEntry(url, restore.step, problem)
        if problem.why is not RestoreRejection.DAMAGED:
            return _handle_rejection(group, observation, now, entry, StageCheckpoint(url))
        group = skip_damaged(group, now, entry)
        return group.with_state(since=now, checkpoint=None, unreadable_since=None)
    if all_answered:
        return _launch_from(group, observation, now, restore)
    if measure_idle_s(observation, now, group.state.since) > limit_s:
        why = f"{url} delivered no data for timeouts.start_s = {limit_s:.0f} s. Check the storage"
        return _handle_storage_outage(group, observation, now, why)
    return wait(group, now, "ReadingCheckpoint", StageCheckpoint(url))


def _launch_from(
    group: Group, observation: GroupObservation, now: float, restore: RestoreOrder
) -> Launch:
    """Begin the next generation from the chosen state, and record what that means for the job.

    ``choose_older_step`` may exchange the state for an older one, to verify the resume.
    """
    # First finish the verification of the previous resume, and copy the verdict to its incidents.
    group = complete_incidents(judge_resume(group, observation, now, is_over=True))
    if restore.source in (Source.MEMORY, Source.PEER):
        restore = choose_older_step(group, observation, restore)
    group = warn_of_skipped_code(group, restore, now)
    # Record the consequences: why newer snapshots are not used, where a rollback ends, and the
    # lost steps.
    group = report_lost_state(group, observation, now, restore)
    group = record_rollback_target(group, restore, now)
    # A script whose steps are only counted shows at its first update what it has loaded.
    if restore.source is not Source.NONE or group.progress.counted_step is None:
        group = count_lost_steps(group, restore)
    # After a failure, the event of the recovery says where training has continued.
    if group.recovery is None and not group.has_never_trained:
        group = group.with_event(now, EventReason.NODES_CHANGED, _describe_move(group, restore))
    group = replace(
        group,
        # The job has claimed its folder in storage by now, as part of listing the checkpoints.
        spec=group.spec if group.spec.owns_folder else replace(group.spec, owns_folder=True),
        generation=Generation(newest_generation(group, observation) + 1),
        restore=restore,
    )
    group = begin_resume(group, restore)
    # ``pending`` means that the nodes must still fetch or verify the state while the ranks start.
    return Launch(group if restore.pending else mark_state_ready(group))


def _describe_move(group: Group, restore: RestoreOrder) -> str:
    """Return where training continues after a planned move, and how many steps that costs."""
    if group.progress.best_step is None:
        return "the script starts again, and continues from whatever it saved itself"
    lost_steps = max(0, group.progress.best_step - restore.step)
    return join_sentences(
        describe_resume(restore.step, restore.source),
        f"repeated {format_quantity(lost_steps, 'step')}",
        describe_doubt(group.event_log.doubts),
    )


def await_ranks(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Repeat the launch order until all nodes have started their ranks. Then return None."""
    assert group.restore is not None
    generation = group.generation.number
    if all(agent.status and agent.status.generation == generation for agent in observation.agents):
        return None
    if find_storage_problem(group, observation, needs_writes=False) is not None:
        return Stop(group)  # the next start waits for the storage
    verdict = judge_start_problem(group, observation, now)
    if verdict is not None:
        return handle_failure(group, now, verdict)
    # Nodes that copy the script's files get more time, and keep it until they have launched.
    needs_time = is_copying_files(observation) or is_awaiting_launch(observation)
    copying_s = group.spec.timeouts.prepare_s if needs_time else 0.0
    if now - group.state.since > LAUNCH_S + copying_s:
        return handle_failure(group, now, launch_timeout_verdict(now))
    first_new_step = max(group.progress.best_step or 0, group.restore.step) + 1
    return wait(
        group, now, "Launching", LaunchGeneration(generation, group.restore, first_new_step)
    )


def await_state(group: Group, observation: GroupObservation, now: float) -> Transition | None:
    """Let the nodes fetch the state for which their ranks wait, then let the ranks restore it.

    Returns None if no rank waits.
    """
    fetch_by_node = {
        agent.index: agent.status.fetch
        for agent in observation.agents
        if agent.status and agent.status.fetch
    }
    restore = group.restore
    # All nodes have the state. Release the ranks that still wait.
    if restore is None or not restore.pending:
        return _allow_restore(group, observation, now) if fetch_by_node else None
    for index, fetch in fetch_by_node.items():
        if fetch.problem:
            problem = f"node {group.place(index).label}: {fetch.problem}"
            return _handle_failed_fetch(group, restore, problem, now)
    # Every agent has answered, and no fetch is still running.
    if all(agent.status for agent in observation.agents) and all(
        fetch.done for fetch in fetch_by_node.values()
    ):
        from_peers = any(fetch.from_peers for fetch in fetch_by_node.values())
        return mark_state_ready(_report_source(group, restore, from_peers, now))
    # Otherwise repeat the order to fetch, until the fetch stalls.
    if _measure_wait_s(group, observation, now) <= group.spec.timeouts.start_s:
        return wait(group, now, "FetchingState", FetchState(group.generation.number))
    problem = f"no data arrived for timeouts.start_s = {group.spec.timeouts.start_s:.0f} s"
    return _handle_failed_fetch(group, restore, problem, now)


def _measure_wait_s(group: Group, observation: GroupObservation, now: float) -> float:
    """Return the seconds since the last rank started, or the fetch last made progress."""
    started_at = max([group.state.since, *(rank.started_at or 0.0 for rank in group.ranks)])
    return measure_idle_s(observation, now, started_at)


def _handle_failed_fetch(group: Group, restore: RestoreOrder, problem: str, now: float) -> Stop:
    """Give up on a step that the nodes cannot complete from memory, and try the next best way."""
    text = (
        f"step {restore.step} cannot be restored from the nodes' memory, "
        f"so the ranks restart from the next best state: {problem}"
    )
    group = replace(group, unfetchable_steps=(*group.unfetchable_steps, restore.step))
    return Stop(group.with_event(now, EventReason.STATE_UNUSABLE, text))


def _allow_restore(group: Group, observation: GroupObservation, now: float) -> GroupDecision | Stop:
    """Order the nodes to let their waiting ranks restore, until a time limit."""
    # Hang detection ignores waiting ranks, so this wait needs its own limit.
    if _measure_wait_s(group, observation, now) > group.spec.timeouts.start_s + LAUNCH_S:
        return handle_failure(group, now, launch_timeout_verdict(now))
    return wait(group, now, "AllowingRestore", AllowRestore(group.generation.number))


def mark_state_ready(group: Group) -> Group:
    """Note that every node has the state of ``group.restore``, and let leaving nodes go.

    Those nodes stayed only to offer their snapshots. As ``retired``, they get removed. The job now
    trains on, so also forget the steps that could not be fetched.
    """
    group = group.with_membership(
        leaving=(), retired=(*group.membership.retired, *group.membership.leaving)
    )
    restore = replace(group.restore, pending=False) if group.restore else None
    return replace(group, restore=restore, unfetchable_steps=())


def _report_source(group: Group, restore: RestoreOrder, from_peers: bool, now: float) -> Group:
    """Add an event if a node had to replace a damaged snapshot, and correct the recorded source.

    ``from_peers``: some node has fetched parts from another. Unless ``restore.source`` is PEER, the
    plan was to use each node's own memory, so that node must have found its snapshot damaged.
    """
    if restore.source is Source.PEER or not from_peers:
        return group
    if group.recovery is not None and group.recovery.incident.restored_from is Source.MEMORY:
        group = amend_incident(group, restored_from=Source.PEER)
    text = f"replaced damaged parts of step {restore.step} from other nodes' memory"
    group = replace(group, restore=replace(restore, source=Source.PEER))
    return group.with_event(now, EventReason.STATE_UNUSABLE, text)
