"""The advice for a resume that differs follows from its evidence."""

import pytest

from keepstep.protocol.verification import DifferenceCause as Cause
from keepstep.protocol.verification import Explanation
from workers.policy.integrity.remedies import LOOP, OWN_RESUME, TRAINER, Remedies, choose_remedy


def list_named(remedies: Remedies, explanation: Explanation) -> list[Cause | None]:
    """Return how each suspect that the remedy names would show."""
    text = choose_remedy(remedies, explanation)
    named = [suspect for suspect in remedies.suspects if suspect.advice in text]
    return [suspect.shown_as for suspect in sorted(named, key=lambda suspect: text.index(suspect.advice))]


def test_a_cause_with_one_explanation_gets_only_its_remedy() -> None:
    assert choose_remedy(LOOP, Explanation(Cause.RATE)) == f"{LOOP.by_cause[Cause.RATE]}. {LOOP.closing}"


def test_another_batch_puts_its_own_suspects_first() -> None:
    assert list_named(TRAINER, Explanation(Cause.BATCH)) == [Cause.BATCH, Cause.BATCH, None]


def test_other_random_numbers_put_unsaved_state_first() -> None:
    assert list_named(LOOP, Explanation(Cause.GENERATOR)) == [None, Cause.GENERATOR, Cause.GENERATOR]


def test_equal_evidence_shortens_the_list() -> None:
    assert list_named(TRAINER, Explanation(ruled_out=(Cause.BATCH,))) == [None]


def test_without_evidence_every_suspect_remains() -> None:
    assert len(list_named(LOOP, Explanation())) == len(LOOP.suspects)


@pytest.mark.parametrize("remedies", [LOOP, TRAINER, OWN_RESUME])
@pytest.mark.parametrize("cause", [None, *Cause])
def test_some_advice_always_remains(remedies: Remedies, cause: Cause | None) -> None:
    explanation = Explanation(cause, ruled_out=tuple(other for other in Cause if other is not cause))
    assert cause in remedies.by_cause or list_named(remedies, explanation)
