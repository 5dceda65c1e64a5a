"""Warns about a script's loops that a restart gets wrong."""

from __future__ import annotations

from keepstep.common.script_loops import find_step_loops
from keepstep.common.user_code import find_calls
from keepstep.protocol.reasons import EventReason
from keepstep.run.agent_link import AgentLink
from keepstep.run.training import Training

WORK_AFTER_STEP = (
    "The work at {place} comes after run.step, so a restart can skip it once. "
    "Move it before run.step"
)
RESTARTED_LOOP = (
    "Training resumed after step {step}, but the loop at {place} always runs its full number "
    "of iterations. The job may train longer than you asked. "
    "Use `while run.steps < N:`, or start the range at `run.steps`"
)
EMPTY_PASS = (
    "Training resumed after the last batch of an epoch, so the loader's first pass was empty. "
    "Check that the loop at {place} ran once for each epoch. "
    "If it did not, let run.steps end that loop"
)


def check_loops(training: Training, agent: AgentLink, generation: int) -> None:
    """Read the loops around ``run.step``. Call it before the training counts its first step."""
    epoch_ends = training.data.epoch_ends
    try:
        loops = find_step_loops(find_calls(), training.parts.values(), training.stage.caller.loops)
    except RecursionError:  # a huge expression
        loops = []
    # An endless source (``Batches.forever``) in a single loop has no work between its epochs.
    epoch_ends.includes_endless = len(loops) != 1
    # The innermost loop comes first. If snapshots can wait past the end of an epoch, a restart
    # cannot skip the work in the outer loops.
    for loop in loops[:1] if epoch_ends.can_delay() else loops:
        if loop.work:
            text = WORK_AFTER_STEP.format(place=loop.work)
            agent.warn(EventReason.WORK_SKIPPED, f"{loop.work} {generation}", text)
    if not (training.steps and loops):  # the remaining warnings are about a resumed training
        return
    outer = loops[-1]
    if outer.is_fixed:
        text = RESTARTED_LOOP.format(place=outer.place, step=training.steps)
        agent.warn(EventReason.LOOP_STARTS_OVER, outer.place, text)
    elif len(loops) > 1 and outer.is_for and epoch_ends.began_with_empty_pass():
        agent.warn(EventReason.STATE_CHANGED, outer.place, EMPTY_PASS.format(place=outer.place))
