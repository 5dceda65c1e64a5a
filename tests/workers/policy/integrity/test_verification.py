"""Which step a restart repeats on purpose, and what the ranks' verdicts add up to."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import Source
from keepstep.protocol.verification import DifferenceCause, Explanation, SketchHeader, StepVerdict, Verification
from tests.workers.make import GENERATION, NOW, group, observe, rank, recovery, spec, status, stored_snapshot
from workers.contract.agent_messages import MergedVerdict, RestoreOrder
from workers.contract.messages import ResumeResult
from workers.policy.integrity.remedies import LOOP
from workers.policy.integrity.verification import VERDICT_S, begin_resume
from workers.policy.machine import decide_group
from workers.policy.model.group import Group, GroupDecision
from workers.policy.model.states import Restoring, Training

EXACT, CLOSE, UNVERIFIED, DIFFERS = Verification
REPEAT = RestoreOrder(Source.MEMORY, 39)


def sketch(base: int, seconds: float = 1.0, last: Verification | None = None) -> SketchHeader:
    """Describe the recorded step after ``base``, which took ``seconds``. ``last``: the result of the previous verification."""
    return SketchHeader(base, base + 1, GENERATION, 2, seconds, last)


def past_resumes(*verdicts: Verification | None) -> tuple[ResumeResult, ...]:
    return tuple(ResumeResult(GENERATION, verdict, "Why") for verdict in verdicts)


def decide_restore(before: Group, *sketches: SketchHeader) -> GroupDecision:
    slots = ((30, 38, 39, 40), (30, 39, 40))
    agents = (
        status(i, own_snapshots=tuple(stored_snapshot(i, step) for step in steps), sketches=sketches) for i, steps in enumerate(slots)
    )
    return decide_group(before, observe(*agents), NOW)


CHOICES = {
    "one step, however slow": ([sketch(39, 600.0), sketch(30)], {}, 39),
    "ten steps that take ten seconds": ([sketch(30)], {}, 30),
    "ten steps that take over ten seconds": ([sketch(30, 1.1)], {}, 40),
    "a recorded step is repeated anyway": ([sketch(39), sketch(40)], {}, 40),
    "an earlier verification passed": ([sketch(39, last=CLOSE), sketch(39)], {}, 40),
    "differed on one rank": ([sketch(39, last=EXACT), sketch(39, last=DIFFERS)], {}, 39),
    "unclear on one rank": ([sketch(39, last=CLOSE), sketch(39, last=UNVERIFIED)], {}, 39),
    "differed on a lost node": ([sketch(39, last=EXACT)], {"resumes": past_resumes(DIFFERS, UNVERIFIED)}, 39),
    "a verification passed after one that differed": ([sketch(39, last=EXACT)], {"resumes": past_resumes(DIFFERS, EXACT)}, 40),
    "a rank lacks the snapshot": ([sketch(38)], {}, 40),
    "the update comes later": ([replace(sketch(39), step=41)], {}, 40),
    "recorded with another world size": ([replace(sketch(39), world_size=3)], {}, 40),
    "a planned move": ([sketch(39)], {"recovery": None}, 40),
    "verification is turned off": ([sketch(39)], {"given": spec(verification="skip")}, 40),
}


@pytest.mark.parametrize(("sketches", "changes", "expected"), CHOICES.values(), ids=CHOICES)
def test_a_restart_goes_back_only_to_verify_cheaply(sketches: list[SketchHeader], changes: dict[str, Any], expected: int) -> None:
    (launch,) = decide_restore(group(Restoring(NOW - 10), **{"recovery": recovery()} | changes), *sketches).actions
    assert launch.restore.step == expected


def decide_with_verdicts(*answers: tuple[Verification, int | None] | None, trained_s: float = 1.0, **changes: Any) -> GroupDecision:
    agents = []
    for i, answer in enumerate(answers):
        verdict = answer and MergedVerdict(StepVerdict(GENERATION, *answer, "Why"), i, 1, int(answer[1] is not None))
        agents.append(status(i, rank(i, step=45, new_step_at=NOW - trained_s), verdict=verdict))
    return decide_group(
        begin_resume(group(Training(NOW - 10), restore=REPEAT, recovery=recovery(), **changes), REPEAT), observe(*agents), NOW
    )


@pytest.mark.parametrize(
    ("answers", "verification", "detail"),
    [
        ([(EXACT, 40), None], None, ""),
        ([(EXACT, 40), (CLOSE, 40)], CLOSE, "Why"),
        ([(EXACT, 40), (UNVERIFIED, None)], EXACT, "Why (on 1 of 2 ranks)"),
        ([(CLOSE, 40), (UNVERIFIED, 40)], UNVERIFIED, "Why (on rank 1)"),
        ([(UNVERIFIED, 40), (DIFFERS, 40)], DIFFERS, "Why (on rank 1)"),
        ([(DIFFERS, 40), None], DIFFERS, "Why (on rank 0)"),
    ],
)
def test_the_incident_gets_the_worst_verdict_of_the_ranks_that_compared_a_step(
    answers: list[Any], verification: Verification | None, detail: str
) -> None:
    (incident,) = decide_with_verdicts(*answers).group.history.incidents
    assert (incident.verification, incident.verification_detail) == (verification, detail)


def test_ranks_that_never_answer_leave_the_resume_unverified() -> None:
    assert decide_with_verdicts(None, None, trained_s=VERDICT_S + 1).group.history.incidents[0].verification is UNVERIFIED


@pytest.mark.parametrize(("framework", "has_own_loop"), [("pytorch", True), ("lightning", False)])
def test_only_a_hand_written_loop_is_told_to_call_restore(framework: str, has_own_loop: bool) -> None:
    events = decide_with_verdicts((DIFFERS, 40), None, given=spec(framework=framework)).group.event_log.events
    (message,) = [event.message for event in events if event.reason == "ResumeDiffers"]
    assert ("run.restore" in message) == has_own_loop


def warn_with_explanations(*explanations: Explanation | None) -> str:
    """Return the warning about a resume that differs on each rank that has an explanation."""
    agents = []
    for i, explanation in enumerate(explanations):
        verdict = explanation and MergedVerdict(StepVerdict(GENERATION, DIFFERS, 40, "Why", explanation), i, answered=1, compared=1)
        agents.append(status(i, rank(i, step=45, new_step_at=NOW - 1), verdict=verdict))
    resuming = begin_resume(group(Training(NOW - 10), restore=REPEAT, recovery=recovery()), REPEAT)
    events = decide_group(resuming, observe(*agents), NOW).group.event_log.events
    return next(event.message for event in events if event.reason == "ResumeDiffers")


EQUAL_EVIDENCE = Explanation(ruled_out=tuple(DifferenceCause))


def test_the_rank_whose_evidence_differs_gives_the_cause() -> None:
    message = warn_with_explanations(EQUAL_EVIDENCE, Explanation(DifferenceCause.MODE))
    assert f'(on rank 1)". {LOOP.by_cause[DifferenceCause.MODE]}' in message


def test_a_cause_is_ruled_out_only_if_all_ranks_have_compared() -> None:
    assert "prefetcher" not in warn_with_explanations(EQUAL_EVIDENCE, EQUAL_EVIDENCE)
    assert "prefetcher" in warn_with_explanations(EQUAL_EVIDENCE, None)


def test_retention_keeps_the_last_checkpoint_before_a_resume_that_differs() -> None:
    assert decide_with_verdicts((DIFFERS, 40), None).group.protection.good_steps == (39,)
