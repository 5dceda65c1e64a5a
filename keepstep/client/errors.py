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

    ``problems``: one for each thing that is wrong, with the limit and the remedy. ``field``: the
    field, option or setting of those that are plain texts. ``lines``: each problem as text.
    """

    _STATUS = 422
    _TITLE = "Invalid input"
    _CODE = "invalid_input"

    def __init__(self, *problems: str | FieldProblem, field: str = "") -> None:
        self.problems: list[FieldProblem] = [
            {"field": field, "message": one} if isinstance(one, str) else one for one in problems
        ]
        self.lines = tuple(
            f"{one['field']}: {one['message']}" if one["field"] else one["message"]
            for one in self.problems
        )
        super().__init__("\n".join(self.lines))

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
            "errors": self.problems if self._STATUS == 422 else [],
        }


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
        problems: list[str | FieldProblem] = [
            {"field": error["field"], "message": error["message"]}
            for error in with_defaults["errors"] or ()
        ]
        super().__init__(*problems or [str(with_defaults["detail"])])
        self._problem = cast("Problem", with_defaults)

    @property
    def problem(self) -> Problem:
        return self._problem

    @property
    def code(self) -> str:
        """Stable token, such as ``job_not_found``; docs/reference/rest-api.md lists them."""
        return str(self._problem["code"])
