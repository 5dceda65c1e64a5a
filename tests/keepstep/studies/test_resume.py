"""What the study resume concludes from its rehearsal."""

import pytest

from keepstep.protocol.reasons import EventReason
from tests.keepstep.studies.made_trials import Figures, run_study


@pytest.mark.parametrize(
    ("given", "verdict"),
    [
        (Figures(), "exact"),
        (Figures(verdict="close"), "close"),
        (Figures(verdict="differs"), "differs"),
        (Figures(events=(EventReason.LOOP_STARTS_OVER,)), "differs"),
        (Figures(verdict="unverified"), "unknown"),
        (Figures(fails=True, last_step=1), "unknown"),
        (Figures(last_step=2), "unknown"),
    ],
)
def test_the_verdict_follows_the_rehearsal(given: Figures, verdict: str) -> None:
    found, ran = run_study("resume", lambda spec: given)
    assert found.verdict == verdict
    assert len(ran) == 1


def test_a_script_that_ends_before_its_kill_gets_an_earlier_one() -> None:
    found, ran = run_study("resume", lambda spec: Figures(last_step=30))
    assert [spec["trial"]["pauses"] for spec in ran] == [[69], [21]]
    assert found.verdict == "exact"


def test_the_trial_verifies_its_resume_outside_the_storage_of_the_job() -> None:
    job = {"checkpoint": {"storage": "/real"}, "restart": {"verification": "skip"}, "outputs": {"model": "out"}}
    _, [spec] = run_study("resume", lambda spec: Figures(), job=job)
    assert spec["restart"]["verification"] == "warn"
    assert spec["checkpoint"]["storage"] is None
    assert spec["outputs"] == {}
