"""A PostgreSQL connection that gives up on a frozen server.

A paused machine or stopped process enforces none of its own timeouts, while its kernel still
accepts data. Only the client can notice.
"""

import time
from typing import Any

import psycopg
from psycopg.abc import PQGen


class ServerSilent(psycopg.OperationalError):
    """The server sent nothing for too long.

    The connection is closed; the statement may or may not have run.
    """


class TimeoutConnection(psycopg.Connection[Any]):
    """A PostgreSQL connection that gives up on a frozen server.

    Raises ServerSilent when the server sends nothing for ``silence_limit_s`` seconds during a
    statement; None: no limit.
    """

    silence_limit_s: float | None = 20.0  # longer than statement_timeout

    def wait[T](self, gen: PQGen[T], *limits: Any, **more: Any) -> T:
        return super().wait(self._limit_silence(gen), *limits, **more)

    def _limit_silence[T](self, gen: PQGen[T]) -> PQGen[T]:
        """Wrap psycopg's generator for one operation, and raise ServerSilent after a long silence.

        That generator yields the I/O that it waits for. psycopg resumes it several times a second,
        with a false value if the socket is not ready. We pass both on, and watch the clock.
        """
        try:
            awaited_io = next(gen)
            last_data_at = time.monotonic()
            while True:
                ready = yield awaited_io
                if ready:
                    last_data_at = time.monotonic()
                elif (
                    self.silence_limit_s is not None
                    and time.monotonic() - last_data_at > self.silence_limit_s
                ):
                    self.close()
                    raise ServerSilent(
                        f"the server has not responded for {self.silence_limit_s:g} s"
                    )
                awaited_io = gen.send(ready)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
