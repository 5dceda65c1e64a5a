"""Keeps a training from saving until a repeated step has proven that it got its own state.

A stage whose key has changed, or is not unique, gets a saved state by a guess.
"""

from __future__ import annotations

from keepstep.common.agreement import RankAgreement
from keepstep.protocol.verification import Verification
from keepstep.run.stages.sequence import AmbiguousStage, StageSequence
from keepstep.run.step_plan import Save, StepPlan
from keepstep.run.training import Training
from keepstep.run.verifier import ResumeVerifier


class StageProof:
    """Proves the guess of one training, and leaves a step with which the next start can do that."""

    def __init__(
        self,
        training: Training,
        stages: StageSequence,
        verifier: ResumeVerifier,
        agreement: RankAgreement,
    ) -> None:
        self._training = training
        self._stages = stages
        self._verifier = verifier
        self._agreement = agreement
        self._compared_step: int | None = None
        self.has_last_snapshot = False  # the next update only serves the next start's proof

    def restrict(self, plan: StepPlan) -> StepPlan:
        """Return what may be done of a step's plan."""
        stage = self._training.stage
        if stage.guess:
            return StepPlan(owed=max(plan.save, plan.owed))
        if not (stage.must_repeat_step and (plan.pauses or plan.stops)):
            return plan
        if self.has_last_snapshot:
            self._verifier.complete_sketch()
            return plan._replace(save=Save.NOTHING)
        self.has_last_snapshot = True
        return StepPlan(save=Save.LAST_SNAPSHOT)

    def check_guess(self) -> None:
        """Confirm the guess once the repeated step has matched. Raises AmbiguousStage."""
        stage = self._training.stage
        verdict = self._verifier.verdict
        own_step = self._verifier.compared_step
        if own_step and stage.must_repeat_step:  # another rank's key may have changed, if not ours
            self._agreement.post_compared_step(own_step)
        if not stage.guess:
            return
        if stage.is_only_later:  # equal commands need no proof, so only a difference counts
            self._compared_step = own_step or 0
        elif self._compared_step is None:
            # The sketches of a lost node are gone, so its ranks rely on the others.
            self._compared_step = own_step or self._agreement.wait_for_compared_step()
        if self._training.job_steps < self._compared_step:
            return
        result = verdict.verification if verdict else Verification.UNVERIFIED
        is_excused = stage.is_only_later or (self._compared_step and not own_step)
        if result is Verification.DIFFERS or not (result.has_passed or is_excused):
            raise AmbiguousStage(f"{stage.guess}. {verdict.detail if verdict else ''}".strip())
        self._stages.confirm(stage)
