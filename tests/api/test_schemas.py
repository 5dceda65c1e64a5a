"""How the API shows a failed rank."""

from __future__ import annotations

from api.server.schemas import RankOut
from keepstep.rank.report import ErrorReport
from workers.contract.messages import RankReport, RankState


def test_a_ranks_exception_is_shown_as_text() -> None:
    error = ErrorReport("ValueError", "no", "Traceback ...", "train.py:3 in main", raised_by_keepstep=True)
    shown = RankOut.of(RankReport(0, 0, "n0", 0, 1, 17, RankState.EXITED, exit_code=1, error=error))
    assert shown.error == {"type": "ValueError", "message": "no", "traceback": "Traceback ...", "place": "train.py:3 in main"}
