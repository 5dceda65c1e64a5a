"""A hanging call costs its caller a timeout, and holds its slot until it returns."""

import asyncio
import threading
from collections.abc import Iterator

import pytest

from workers.system.background import BoundedExecutor, run_in_thread


@pytest.fixture
def unblock() -> Iterator[threading.Event]:
    """Calls that wait for this event hang until the test sets it."""
    event = threading.Event()
    yield event
    event.set()


def test_a_call_that_hangs_keeps_its_place_until_it_returns(unblock: threading.Event) -> None:
    calls = BoundedExecutor(1)
    with pytest.raises(TimeoutError, match=r"^no answer within 0\.01 s$"):
        calls.wait(unblock.wait, limit_s=0.01)
    with pytest.raises(TimeoutError, match="calls of this kind are already running"):
        calls.wait(int)
    unblock.set()
    assert calls.begin(int, "5", wait_s=60).result() == 5


async def test_calls_that_the_loop_gave_up_are_known_until_they_return(unblock: threading.Event, caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> None:
        unblock.wait()
        raise OSError("too late")

    calls = BoundedExecutor()
    with pytest.raises(TimeoutError):
        await calls.make(fail, limit_s=0.01)
    assert calls.has_hanging_calls
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(calls.wait_for_hanging_calls(), 0.01)
    assert await calls.make(int, "5", limit_s=60) == 5
    unblock.set()
    await calls.wait_for_hanging_calls()
    assert not calls.has_hanging_calls
    assert not caplog.records


def test_a_loop_ends_while_a_call_hangs(unblock: threading.Event, caplog: pytest.LogCaptureFixture) -> None:
    before = set(threading.enumerate())
    with pytest.raises(TimeoutError):
        asyncio.run(run_in_thread(unblock.wait, limit_s=0.01))
    (hangs,) = set(threading.enumerate()) - before
    unblock.set()
    hangs.join(60)
    assert not hangs.is_alive()
    assert not caplog.records
