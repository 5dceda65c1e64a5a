"""PURE: decides which step a restart repeats on purpose, and what the ranks' verdicts add up to.

A sketch is a rank's summary of the step after a snapshot, its base. A rank that restores that base
repeats the step, and compares the result with the sketch. The resume passes if they match, and
DIFFERS if not. UNVERIFIED means that nothing could be compared, and None that it is still pending.

A restart may go back a little to reach a base. The newer snapshots are then forgotten, and their
steps count as lost.
"""

from collections.abc import Collection
from dataclasses import replace

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from keepstep.protocol.sanitizing import quote_job_text
from keepstep.protocol.verification import Explanation, SketchHeader, Verification
from workers.contract.agent_messages import MergedVerdict, RestoreOrder
from workers.contract.messages import FailureClass, Incident, RankReport, ResumeResult
from workers.policy.integrity import remedies
from workers.policy.integrity.rollback import keep_good_checkpoint
from workers.policy.model.group import KEPT_INCIDENTS, Group
from workers.policy.model.observation import GroupObservation, list_state_holders
from workers.policy.model.states import Ended
from workers.policy.restore_plan import list_states_in_memory

VERDICT_S = 30.0  # of new steps; a rank that has no verdict by then could not write it
_TRAINERS = ("lightning", "transformers")
_BEST_FIRST = (
    Verification.EXACT,
    Verification.CLOSE,
    Verification.UNVERIFIED,
    Verification.DIFFERS,
)


def is_resume_proven(group: Group, headers: Collection[SketchHeader]) -> bool:
    """Return whether the newest sketches say that a resume of this job and stage has passed."""
    if any(header.is_required for header in headers):
        return False
    # The sketches that show a difference may be lost with their node.
    if _last_clear_verdict(group) is Verification.DIFFERS:
        return False
    # Each sketch carries its rank's last verdict, or None. It takes at least one, and all must
    # pass.
    newest_key = max(((header.generation, header.step) for header in headers), default=None)
    verdicts = {
        header.last_verification
        for header in headers
        if (header.generation, header.step) == newest_key
    }
    return any(verdicts) and all(verdict.has_passed for verdict in verdicts if verdict)


def _last_clear_verdict(group: Group) -> Verification | None:
    """Return this attempt's newest verdict, apart from UNVERIFIED."""
    for resume in reversed(group.resumes):
        if resume.verification not in (None, Verification.UNVERIFIED):
            return resume.verification
    return None


def merge_verdicts(verdicts: Collection[MergedVerdict]) -> MergedVerdict | None:
    """Return the worst verdict, with the ranks of all verdicts counted. None if there is none.

    The verdict of a rank with nothing to compare counts only if no rank has compared. One rank's
    fault changes the weights of all, so of equal verdicts, the one whose evidence differs wins.
    """

    def severity(verdict: MergedVerdict) -> tuple[bool, int, bool, int]:
        explanation = verdict.worst.explanation
        grade = _BEST_FIRST.index(verdict.worst.verification)
        return verdict.compared > 0, grade, bool(explanation.cause), -len(explanation.ruled_out)

    if not verdicts:
        return None
    answered = sum(verdict.answered for verdict in verdicts)
    compared = sum(verdict.compared for verdict in verdicts)
    return replace(max(verdicts, key=severity), answered=answered, compared=compared)


def find_exemption(group: Group, restore: RestoreOrder) -> str:
    """Return why no rank will compare a step after this restore. Empty if they may."""
    if group.spec.restart.verification == "skip":
        return "The job has `restart.verification: skip`"
    good_steps = [rollback.good_step for rollback in group.protection.rollbacks]
    if restore.source is Source.STORAGE and restore.step in good_steps:
        return "A rollback has abandoned the steps after this checkpoint, so they may differ"
    if group.spec.roles:
        return "Ranks with roles train asynchronously, so no step can be repeated"
    # With counted steps, the ranks may still compare an update of their log.
    if restore.source is Source.NONE and group.progress.counted_step is None:
        return "KeepStep restored no state, so it has no step to compare"
    return ""


def begin_resume(group: Group, restore: RestoreOrder) -> Group:
    """Record the resume of the generation that is being launched, so that it gets a verdict.

    It replaces a resume that failed before it had one. A first start from nothing is no resume.
    """
    resumes = tuple(resume for resume in group.resumes if resume.verification is not None)
    is_rehearsing = group.spec.rehearse and group.generation.number > 0
    has_trained = restore.source is not Source.NONE or group.progress.counted_step is not None
    if has_trained or group.recovery is not None or is_rehearsing:
        exemption = find_exemption(group, restore)
        verification = Verification.UNVERIFIED if exemption else None
        resumes += (ResumeResult(group.generation.number, verification, exemption),)
    return replace(group, resumes=resumes[-KEPT_INCIDENTS:])


def judge_resume(
    group: Group, observation: GroupObservation, now: float, is_over: bool = False
) -> Group:
    """Give the newest resume its verdict, once that is known or no more answers can come.

    ``is_over``: the generation that resumed has ended.

    It is judged in three cases: the ranks' answers decide it, its generation has ended and
    something awaits the verdict, or the ranks have long trained on without answering.
    """
    if not _is_pending(group):
        return group
    generation = group.resumes[-1].generation
    node_verdicts = (agent.status.verdict for agent in observation.agents if agent.status)
    merged = merge_verdicts(
        [verdict for verdict in node_verdicts if verdict and verdict.worst.generation == generation]
    )
    # One differing rank decides it. Any other verdict needs all ranks.
    is_known = merged is not None and (
        merged.answered >= group.spec.world_size
        or merged.worst.verification is Verification.DIFFERS
    )
    # An ended generation needs a verdict only for a closed incident or an ended group. Otherwise
    # the next resume replaces this one.
    is_awaited = _awaits_verdict(group) or isinstance(group.state, Ended)
    if not (is_known or (is_over and is_awaited) or _is_verdict_overdue(group)):
        return group
    if merged is None:
        detail = "The ranks compared no step after this restart"
        return _record_verdict(group, now, Verification.UNVERIFIED, detail, Explanation())
    explanation = merged.worst.explanation
    if merged.compared < group.spec.world_size and not _is_own_resume(group):
        explanation = Explanation(explanation.cause)  # the fault may be on another rank
    detail = _describe_verdict(group, merged)
    return _record_verdict(group, now, merged.worst.verification, detail, explanation)


def _is_own_resume(group: Group) -> bool:
    return group.restore is not None and group.restore.source is Source.NONE


def _is_pending(group: Group) -> bool:
    return bool(group.resumes) and group.resumes[-1].verification is None


def _is_verdict_overdue(group: Group) -> bool:
    """Return whether all ranks have trained on for so long that no verdict will come."""
    if not group.generation.has_progressed or not group.ranks:
        return False
    return all(_is_past_verdict(rank) for rank in group.ranks)


def _is_past_verdict(rank: RankReport) -> bool:
    # A rank without steps gives no verdict, and one with counted steps gives it before its first.
    if rank.new_step_at is None or rank.step_at is None or rank.counted:
        return True
    return rank.step_at - rank.new_step_at > VERDICT_S


def _describe_verdict(group: Group, merged: MergedVerdict) -> str:
    """Return the detail of the worst verdict, and which or how many ranks it applies to."""
    detail = merged.worst.detail
    world_size = group.spec.world_size
    if not merged.compared:
        return detail
    if world_size > 1 and not merged.worst.verification.has_passed:
        return f"{detail} (on rank {merged.rank})"
    # Of counted steps, only rank 0 has a log.
    if merged.compared < world_size and group.progress.counted_step is None:
        return f"{detail} (on {merged.compared} of {world_size} ranks)"
    return detail


def _record_verdict(
    group: Group, now: float, verification: Verification, detail: str, explanation: Explanation
) -> Group:
    """Store the verdict on the newest resume.

    If the resume differs, it gets a warning, and retention keeps the last checkpoint before it.
    """
    *earlier, resume = group.resumes
    group = replace(
        group,
        resumes=(*earlier, replace(resume, verification=verification, verification_detail=detail)),
    )
    if verification is not Verification.DIFFERS:
        return group
    is_trainer = group.protection.is_unasked or group.spec.framework in _TRAINERS
    table = remedies.TRAINER if is_trainer else remedies.LOOP
    if _is_own_resume(group):
        table = remedies.OWN_RESUME
    elif group.restore is not None:
        group = keep_good_checkpoint(group, group.restore.step)
    remedy = remedies.choose_remedy(table, explanation)
    if doubts := group.event_log.doubts:
        remedy = f"See the warning {doubts[0]} first, which may name the cause. {remedy}"
    return group.with_event(
        now,
        EventReason.RESUME_DIFFERS,
        f"{quote_job_text(detail)}. {remedy}",
        generation=resume.generation,
    )


def complete_incidents(group: Group) -> Group:
    """Copy the newest resume's verdict into the incidents that it has closed."""
    if not group.resumes or _is_pending(group):
        return group
    if not _awaits_verdict(group):
        return group
    resume = group.resumes[-1]

    def add_verdict(incident: Incident) -> Incident:
        if not incident.awaits_verdict:
            return incident
        return replace(
            incident,
            verification=resume.verification,
            verification_detail=resume.verification_detail,
        )

    return group.with_history(incidents=tuple(map(add_verdict, group.history.incidents)))


def _awaits_verdict(group: Group) -> bool:
    return any(incident.awaits_verdict for incident in group.history.incidents)


MAX_REPEAT_SECONDS = 10.0  # for several steps. A single step may take any time
SKIPPED = (
    "The script failed after step {step}, and its restart may skip the code that failed, such as "
    "an evaluation or a save. See `keepstep incidents {job}`, and check the results"
)
_SCRIPT_FAILURES = (FailureClass.USER, FailureClass.OUT_OF_MEMORY, FailureClass.DISK_FULL)


def choose_older_step(
    group: Group, observation: GroupObservation, newest: RestoreOrder
) -> RestoreOrder:
    """Return the state to restore: the ``newest`` one in memory, or one from just before it.

    The ranks go back if the resume cannot be verified otherwise, and none has passed yet. They also
    do if the script has failed after the newest step, so that the failed code runs again.
    A planned move never goes back, so that it loses no step.
    """
    if group.recovery is None or group.unfetchable_steps:
        return newest
    if newest.world_size is not None or find_exemption(group, newest):
        return newest
    sketches = _list_sketches(group, observation)
    needs_no_proof = is_resume_proven(group, sketches) or any(
        sketch.base_step == newest.step for sketch in sketches
    )
    if needs_no_proof and not _would_skip_failed_code(group, newest.step):
        return newest
    bases = {sketch.base_step for sketch in sketches if _is_worth_repeating(sketch, newest.step)}
    older_states = (
        state
        for state in list_states_in_memory(group, observation)
        # Don't fetch from other nodes only to go back.
        if state.step in bases and state.source is newest.source
    )
    return next(older_states, newest)


def warn_of_skipped_code(group: Group, restore: RestoreOrder, now: float) -> Group:
    """Warn if the ranks start behind the code in which the script has just failed."""
    if not _would_skip_failed_code(group, restore.step):
        return group
    text = SKIPPED.format(step=restore.step, job=group.spec.job_id)
    return group.with_event(now, EventReason.WORK_SKIPPED, text)


def _would_skip_failed_code(group: Group, step: int) -> bool:
    """Return whether the last generation's script failed in the code that follows ``step``."""
    if group.recovery is None or not group.history.failures:
        return False
    failure = group.history.failures[-1]
    if failure.kind not in _SCRIPT_FAILURES or failure.is_drill:
        return False
    # Other ranks may be ahead of the one that failed.
    blamed = group.report_of(group.recovery.incident.blamed_rank)
    return blamed is not None and 0 < (blamed.step or 0) <= step


def _is_worth_repeating(sketch: SketchHeader, newest_step: int) -> bool:
    """Return whether going back to a sketch's base is cheap or required, and repeats its step."""
    steps = newest_step - sketch.base_step
    is_cheap = steps == 1 or steps * sketch.step_seconds <= MAX_REPEAT_SECONDS
    return sketch.base_step < sketch.step <= newest_step and (is_cheap or sketch.is_required)


def _list_sketches(group: Group, observation: GroupObservation) -> list[SketchHeader]:
    """Return the headers of the nodes' sketches, except those from another number of ranks."""
    headers = (
        header
        for agent in list_state_holders(group, observation)
        if agent.status
        for header in agent.status.sketches
    )
    return [header for header in headers if header.world_size == group.spec.world_size]
