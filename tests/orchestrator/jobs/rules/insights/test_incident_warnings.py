"""Which `ResumeDiffers` belongs to an incident."""

import pytest

from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.rules.insights.advice import select_incident_warnings
from workers.contract.messages import FailureClass, FollowUp, Incident

# Each is named after the attempt and the generation that resumed.
WARNINGS = [JobEvent("job-a", 0, "ResumeDiffers", f"{a}.{g}", attempt=a, generation=g) for a, g in [(1, 1), (1, 4), (3, 5)]]


@pytest.mark.parametrize(
    ("attempt", "generation", "verification", "found"),
    [
        pytest.param(1, 0, Verification.DIFFERS, ["1.1"], id="the next resume"),
        pytest.param(1, 1, Verification.DIFFERS, ["1.4"], id="a resume that closes several incidents"),
        pytest.param(2, 5, Verification.DIFFERS, ["3.5"], id="an attempt that was lost before its first generation"),
        pytest.param(1, 1, Verification.EXACT, [], id="an exact resume"),
    ],
)
def test_an_incident_gets_the_warning_of_its_resume(attempt: int, generation: int, verification: Verification, found: list[str]) -> None:
    incident = Incident("job-a", attempt, generation, 0, "signal", FailureClass.UNKNOWN, "", FollowUp.RESTART, verification=verification)
    assert [warning.message for warning in select_incident_warnings(incident, WARNINGS)] == found
