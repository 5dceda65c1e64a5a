"""Errors that callers of the orchestrator may handle.

Imports nothing, so that the command line starts fast.
"""


class VersionConflictError(Exception):
    """The record has changed since it was read. Read it again and decide again."""


class Unavailable(Exception):
    """Ray, the database or storage did not respond.

    The request may or may not have had an effect.
    """


class ClusterGone(Unavailable):
    """The Ray cluster has ended. There has been proof of that for ``seconds``."""

    def __init__(self, text: str, seconds: float) -> None:
        super().__init__(text)
        self.seconds = seconds


class SourceDeletedError(Exception):
    """A job from which another should start is deleted or being deleted."""


class NotFoundError(Exception):
    """The requested object does not exist. ``code`` is stable."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class ForbiddenError(Exception):
    """The principal lacks a permission."""


class RefusedError(Exception):
    """The state of a job, or of what it needs, forbids it; ``code`` is stable.

    ``field``: of the job spec, if that has to change.
    """

    def __init__(self, code: str, message: str, field: str | None = None) -> None:
        super().__init__(message if field is None else f"{field}: {message}")
        self.code = code
        self.message = message
        self.field = field


class BadCursorError(ValueError):
    """The cursor is invalid or belongs to another list."""


class UnreadableRecordError(ValueError):
    """This version cannot read a record. A newer version or a manual edit may have written it."""

    def __init__(self, job_id: str, table: str) -> None:
        super().__init__(f"a record of job {job_id} in the table {table} cannot be read")
        self.job_id = job_id


class LeaseLost(Exception):
    """Another server took over. This one must not carry out its decisions."""


class Locked(Exception):
    """Secrets cannot be decrypted.

    The text is the reason, to follow "its secrets cannot be decrypted:".
    """


class KeyReusedError(Exception):
    """An idempotency key came with another body."""
