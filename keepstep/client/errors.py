"""What can go wrong for a client. Each error knows what the REST API would answer for it.

Imports nothing heavy: servers raise some of these too, and every command catches them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from keepstep.schemas import FieldProblem, Job, Problem

HOW_TO_START = (
    "start one with `keepstep up`, or use another with `keepstep user login URL`, "
    "or with KEEPSTEP_SERVER and KEEPSTEP_TOKEN"
)


class ClientError(Exception):
    """Any error of this package.

    ``lines``: one text for each thing that is wrong, with its field, the limit and the remedy.
    """

    _STATUS = 422
    _TITLE = "Invalid input"
    _CODE = "invalid_input"

    def __init__(self, *lines: str) -> None:
        super().__init__("\n".join(lines))
        self.lines = lines

    @property
    def problem(self) -> Problem:
        """The error as the REST API answers it: ``status``, ``code``, ``detail``, and ``errors``
        with one entry for each bad field.
        """
        return {
            "type": "about:blank",
            "title": self._TITLE,
            "status": self._STATUS,
            "code": self._CODE,
            "detail": "; ".join(self.lines),
            "errors": [_parse_field_problem(line) for line in self.lines]
            if self._STATUS == 422
            else [],
        }


def _parse_field_problem(line: str) -> FieldProblem:
    """Split a line of the form "FIELD: MESSAGE". For any other line, the field is empty."""
    field, colon, message = line.partition(": ")
    if colon and " " not in field:
        return {"field": field, "message": message}
    return {"field": "", "message": line}


class BadInput(ClientError):
    """A job spec, a folder or an argument cannot be used. Nothing was sent."""


class SettingsError(ClientError):
    """A setting cannot be used; the text names each bad field, its limit and where it is set."""


class ServerDown(ClientError):
    """No server answers, or it cannot help now (503).

    ``nothing_listens``: no server is there, so trying again at once is of no use. ``after_s``:
    seconds after which trying again may help.
    """

    _STATUS = 503
    _TITLE = "Not available now"
    _CODE = "unavailable"

    def __init__(
        self,
        what: str,
        nothing_listens: bool = True,
        after_s: float = 1.0,
        remedy: str = HOW_TO_START,
    ) -> None:
        super().__init__(f"{what}; {remedy}" if nothing_listens else what)
        self.what = what
        self.nothing_listens = nothing_listens
        self.after_s = after_s


class DownloadDamaged(ClientError):
    """A downloaded file did not match its checksum, and was removed."""

    _STATUS = 409
    _TITLE = "Conflict"
    _CODE = "files_damaged"


class StillRunning(ClientError, TimeoutError):
    """``Client.wait`` reached its timeout. ``job`` is the job as last seen."""

    _STATUS = 408
    _TITLE = "Request timeout"
    _CODE = "timed_out"

    def __init__(self, job: Job, timeout: float) -> None:
        super().__init__(
            f"{job['id']} is still {job['state']} ({job['reason']}) after {timeout:g} s"
        )
        self.job = job


class ApiError(ClientError):
    """The server refused the request.

    ``problem`` is its answer; decide by ``code``, which is stable.
    """

    def __init__(self, problem: Mapping[str, Any]) -> None:
        with_defaults = {
            "type": "about:blank",
            "title": "Error",
            "detail": "the server refused",
            "code": "",
            "errors": [],
            **problem,
        }
        lines = [
            f"{error['field']}: {error['message']}" if error["field"] else error["message"]
            for error in with_defaults["errors"] or ()
        ]
        if not lines:
            lines = [str(with_defaults["detail"])]
        super().__init__(*lines)
        self._problem = cast("Problem", with_defaults)

    @property
    def problem(self) -> Problem:
        return self._problem

    @property
    def code(self) -> str:
        """Stable token, such as ``job_not_found``; docs/reference/rest-api.md lists them."""
        return str(self._problem["code"])
