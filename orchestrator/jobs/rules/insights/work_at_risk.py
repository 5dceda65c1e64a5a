"""PURE: how much work a job would lose if a rank or a node failed now.

A job resumes from a snapshot, a peer's copy of it, or the checkpoint at ``job.stored_step``.
"""

from dataclasses import dataclass, replace

from keepstep.common.formatting import describe_lost_work, format_percent, format_steps
from keepstep.protocol.report import ProtectionLevel, Source
from orchestrator.jobs.model.entities import Job, is_training


@dataclass(frozen=True)
class WorkAtRisk:
    """What a failure would cost a job now.

    ``steps``: finished steps that it would repeat. ``seconds``: about how long they took.
    ``source``: where its state would come from.
    """

    steps: int
    seconds: float | None
    source: Source
    shares_machine: bool = False  # see ``SnapshotLag``


def estimate_work_at_risk(job: Job) -> tuple[WorkAtRisk, WorkAtRisk] | None:
    """Return what the job would lose if a rank failed now, and what if a node did.

    None unless the job trains, and KeepStep knows from where it would resume.
    """
    report = job.protection.report
    if report is not None and report.level is not ProtectionLevel.SNAPSHOTS:
        if report.level is not ProtectionLevel.NONE:  # the script saves its own checkpoints
            return None
        everything = _estimate_loss_from_start(job)
        return (everything, everything) if everything else None
    # ``lag`` has the steps by which the snapshots trail the training. A ``counted_step`` means that
    # the script reports no steps, and KeepStep only counts its optimizer's updates.
    lag = job.pace.behind
    if not is_training(job) or not job.step or job.pace.counted_step is not None or lag is None:
        return None
    speed = job.pace.steps_per_second
    steps_since_checkpoint = max(0, job.step - (job.stored_step or 0))

    def estimate_loss(steps: int | None, source: Source) -> WorkAtRisk:
        """Fall back to storage if ``source`` has no state (None), or an older one."""
        if steps is None or (job.stored_step and steps > steps_since_checkpoint):
            steps = steps_since_checkpoint
            source = Source.STORAGE if job.stored_step else Source.NONE
        return WorkAtRisk(steps, steps / speed if speed else None, source)

    peer_lag = None if lag.shares_machine else lag.on_peers
    node_loss = replace(estimate_loss(peer_lag, Source.PEER), shares_machine=lag.shares_machine)
    # A checkpoint is written from a snapshot, which stays in memory until there is a newer one.
    memory_lag = lag.in_memory and min(lag.in_memory, steps_since_checkpoint)
    rank_loss = estimate_loss(memory_lag, Source.MEMORY)
    return rank_loss, node_loss


def describe_cost(job: Job) -> str | None:
    """Say what the job's protection costs, and a failure. The text has no final period."""
    report = job.protection.report
    if report is None:
        return None
    if not job.spec.restart.enabled:
        return "A failure ends the job, because `restart.enabled` is false"
    if report.level is ProtectionLevel.SNAPSHOTS:
        return _describe_snapshots(job)
    if report.level is ProtectionLevel.OWN_CHECKPOINTS:
        text = "A failure repeats the steps since the script's newest checkpoint"
        if job.protection.has_resumed:
            return text
        advice = "" if job.spec.rehearse else ". To find out early, submit with `--rehearse`"
        return f"{text}, if it can resume. No restart has shown that yet{advice}"
    if in_place := job.spec.in_place:
        if not in_place.restarts:
            return "A failure ends the job. To let the script start over, add `--max-restarts N`"
        return (
            f"After a failure, the script starts over, up to `--max-restarts {in_place.restarts}`. "
            "It may overwrite its results, unless it resumes by itself"
        )
    loss = _estimate_loss_from_start(job)
    so_far = f" and repeats {format_steps(loss.steps, loss.seconds)}" if loss else ""
    text = f"After a failure, the training starts over{so_far}, unless the script resumes by itself"
    return (
        f"{text}. Its results so far are copied to earlier-start/. "
        "To forbid restarts, set `restart.enabled: false`"
    )


def describe_rehearsal(job: Job) -> str:
    """Return the verdict on the job's rehearsal, or what that waits for."""
    rehearsal = job.protection.rehearsal
    if rehearsal and rehearsal.verdict:
        return rehearsal.message
    if job.state.final:
        return "The job ended before its rehearsal had a result."
    if rehearsal:
        return "KeepStep has killed a rank, and waits for the job to train again."
    resume = job.spec.restart.resume
    state = f"a new checkpoint matches {resume.when}" if resume else "the job has saved its state"
    return f"KeepStep kills a rank once {state}."


def _describe_snapshots(job: Job) -> str:
    losses = estimate_work_at_risk(job)
    if losses is None:
        return (
            "A failure repeats only the steps since the newest snapshot, "
            "or since the newest checkpoint if the snapshots are lost"
        )
    rank_loss, node_loss = (
        describe_lost_work(loss.steps, loss.seconds, loss.source, loss.shares_machine)
        for loss in losses
    )
    text = f"If a rank fails now, the job {rank_loss}. If a node fails, it {node_loss}"
    if not job.pace.saving_share:
        return text
    share = format_percent(max(job.pace.saving_share, 0.0001), decimals=2)
    return f"Saving takes about {share} of the time. {text}"


def _estimate_loss_from_start(job: Job) -> WorkAtRisk | None:
    """Return what a job without any saved state would repeat: all its steps. None if unknown."""
    # A script may run several trainings. If its newest one runs without KeepStep ("has stepped
    # down"), any steps that the job has reported (``best_step``) belong to an earlier training.
    is_of_earlier_stage = job.protection.has_stepped_down and job.best_step is not None
    if not is_training(job) or not job.step or is_of_earlier_stage:
        return None
    speed = job.pace.steps_per_second
    return WorkAtRisk(job.step, job.step / speed if speed else None, Source.NONE)
