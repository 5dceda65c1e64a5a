"""One agent's part in the rounds of a generation: threads and connections around ``round_rules``.

Nothing happens until a rank rings with a large snapshot. That news climbs the tree, and the root
then keeps one call open. A node holds its answer back until it has something to say, so a round
costs a few messages, and no node polls.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.round_files import RoundFiles
from keepstep.snapshot.formats.slots import SlotHeader, iter_headers
from keepstep.snapshot.writing.admission import check_parity_capacity
from keepstep.state.tree import StateError
from workers.replication.channel import PeerChannel
from workers.replication.parity import DamagedStripeError, ParityWriter
from workers.replication.peer_server import PeerServer
from workers.replication.round_rules import (
    RoundRequest,
    RoundResponse,
    RoundState,
    collect_steps,
    decide_round,
    merge_responses,
    oldest_usable_step,
)
from workers.system.background import start_thread
from workers.system.descriptors import closing_fd

HOLD_S = 2.0  # a node answers after this long even without news, which shows that it is alive
SILENCE_S = 10.0
PAUSE_S = 0.1  # after a node did not answer
RETRY_PARITY_S = 1.0
STUCK_S = 60.0  # without an answer of all nodes, before we warn
NO_RING = b"?"  # wakes the thread that reads a removed bell

UNPROTECTED = (
    "Parity does not protect the newest steps, so losing a node may cost all steps since the "
    "last checkpoint. The reason: {}"
)
STUCK = (
    "No step has become safe for {:.0f} s, so a failure costs more steps than usual. "
    "An agent does not answer: {}"
)


@dataclass(frozen=True)
class BeginRounds:
    """Asks a parent for rounds. It has no answer: the sender repeats it until it is called."""

    generation: int


@dataclass(frozen=True)
class RoundPosition:
    """A node's place in the rounds of one generation.

    ``restored``: the step from which that starts.
    """

    generation: int
    restored: int
    ranks: Sequence[int]
    world_size: int
    parent: PeerAddress | None = None
    children: Sequence[PeerAddress] = ()
    stripes: int = 0  # the number of other nodes in its parity group


class RoundRunner:
    """Answers the rounds on one node, and leads them if that node is the root.

    Create it before the ranks restore. ``parity`` is None on a single node. Raises OSError.

    Its threads call ``progress`` for the newest step that a rank of this node has finished, and
    ``warn`` with a message for the user.
    """

    def __init__(
        self,
        shm: Path,
        seat: RoundPosition,
        parity: ParityWriter | None,
        progress: Callable[[], int],
        warn: Callable[[str], None],
    ) -> None:
        self._shm = shm
        self._seat = seat
        self._parity = parity
        self._progress = progress
        self._warn = warn
        self._files = RoundFiles(shm)
        self.call: RoundRequest | None = None  # the newest one
        self._oldest = 0  # pending step that counts for it
        self._news = threading.Condition()
        # A parent that has lost patience calls again on a new connection.
        self._answering = threading.Lock()
        self._ended = threading.Event()
        self._channels: dict[PeerAddress, PeerChannel] = {}
        self._protection: Future[None] | None = None  # of ``call.verdict.agreed``
        # The parity of a step that the root has given up may still be running.
        self._protecting = threading.Lock()
        self._held: list[int] = []  # steps that are being sent to a copy holder
        self._bell = self._files.install_bell()
        if any(header.complete and header.large for slots in self._headers() for header in slots):
            # Ranks must hold the restored step.
            self._files.publish(RoundState.first(seat.generation, seat.restored).call.verdict)
            self._files.ring()  # it may lack parity
        start_thread(self._listen)

    def end(self) -> None:
        """Give no more verdicts, and write no more parity."""
        with self._news:
            if not self._ended.is_set():
                self._ended.set()
                os.write(self._bell, b"!")
            self._news.notify_all()
        for channel in list(self._channels.values()):
            channel.interrupt()
        if self._parity:
            self._parity.interrupt()

    @contextlib.contextmanager
    def holding(self) -> Iterator[int]:
        """On a single node, yield the agreed step, and let no later one become safe meanwhile.

        So ranks keep it. 0: there is none.
        """
        with self._news:
            step = self.call.verdict.agreed if self.call else 0
            self._held.append(step)
        try:
            yield step
        finally:
            with self._news:
                self._held.remove(step)
                self._news.notify_all()

    def list_files(self) -> list[Path]:
        """Return the files that must exist."""
        files = NodeFiles(self._shm)
        return [files.bell(), files.verdict()] if self.call else [files.bell()]

    def recreate_files(self) -> None:
        """Undo a cleaning. The next round writes new parity. Raises OSError."""
        with self._news:
            if self.call:
                self._files.publish(self.call.verdict)
            if not self._files.has_bell:
                with (
                    closing_fd(self._files.install_bell()) as new,
                    closing_fd(os.dup(self._bell)) as old,
                ):
                    os.dup2(new, self._bell, inheritable=False)
                    os.write(old, NO_RING)

    def _listen(self) -> None:
        running = None
        while rings := os.read(self._bell, 4096):
            with self._news:
                if self._ended.is_set():
                    os.close(self._bell)
                    return
                self._news.notify_all()
            if rings != NO_RING and running is None:
                is_root = self._seat.parent is None
                running = start_thread(self._lead if is_root else self._ask_parent)

    def _ask_parent(self) -> None:
        assert self._seat.parent is not None
        while self.call is None and not self._ended.is_set():
            with (
                contextlib.suppress(ConnectionError),
                contextlib.closing(PeerChannel.open(self._seat.parent, SILENCE_S)) as channel,
            ):
                channel.send(BeginRounds(self._seat.generation))
            self._ended.wait(HOLD_S / 4)

    def begin(self, request: BeginRounds) -> None:
        if request.generation == self._seat.generation and not self._ended.is_set():
            self._files.ring()

    def _lead(self) -> None:
        root = RoundState.first(self._seat.generation, self._seat.restored)
        answered_at = time.monotonic()
        warned = set[str]()
        while not self._ended.is_set():
            try:
                answer = self.answer(root.call)
            except StateError as error:
                if time.monotonic() - answered_at > STUCK_S and STUCK not in warned:
                    warned.add(STUCK)
                    self._warn(STUCK.format(STUCK_S, error))
                self._ended.wait(PAUSE_S)
                continue
            answered_at = time.monotonic()
            root = decide_round(root, answer, answered_at)
            # One damaged snapshot must not use up the warning for a lasting problem.
            cause = "paused" if root.pause_s else "damaged"
            if root.problem and cause not in warned:
                warned.add(cause)
                self._warn(UNPROTECTED.format(root.problem))

    def answer(self, call: RoundRequest) -> RoundResponse:
        """Act on ``call``, and return the answer of this node and all below it.

        Raises StateError if one of them gives none.
        """
        with self._answering:
            if call.generation != self._seat.generation or (
                self.call and call.number < self.call.number
            ):
                raise StateError(
                    f"call {call.number} of generation {call.generation} is out of date"
                )
            try:
                for child in self._seat.children:
                    if child not in self._channels:
                        self._channels[child] = PeerChannel.open(child, SILENCE_S)
                    self._channels[child].send(call)
                answers = [self._own_answer(call)]
                for child in self._seat.children:
                    answers.append(self._channels[child].receive(RoundResponse))
            except (OSError, StateError) as error:
                while self._channels:
                    self._channels.popitem()[1].close()
                raise StateError(str(error)) from error
            return merge_responses([*answers, RoundResponse(progress=self._progress())])

    def _own_answer(self, call: RoundRequest) -> RoundResponse:
        if call != self.call:
            self._follow(call)
        with self._news:
            self._news.wait_for(
                lambda: self._ended.is_set() or not self._look(call).waiting, HOLD_S
            )
            self._refuse_if_ended()
        return self._look(call)

    def _refuse_if_ended(self) -> None:
        if self._ended.is_set():
            raise StateError(f"generation {self._seat.generation} has ended")

    def _follow(self, call: RoundRequest) -> None:
        """Raises OSError, StateError."""
        with self._news:
            self._refuse_if_ended()
            self._files.publish(call.verdict)
            self._oldest = oldest_usable_step(
                self.call.verdict if self.call else None, call.verdict, self._progress()
            )
            if self._parity and not call.attempt:
                self._protection = None
                self._parity.keep(call.parity_steps)
            elif self._parity and (
                self._protection is None
                or (self._protection.done() and self._protection.exception())
            ):
                self._protection = start_thread(self._protect, self._parity, call)
                self._protection.add_done_callback(self._wake)
            self.call = call

    def _protect(self, parity: ParityWriter, call: RoundRequest) -> None:
        self._ended.wait(RETRY_PARITY_S if call.attempt > 1 else 0)
        with self._protecting:
            parity.free_removed()
            self._check_capacity(call.verdict.agreed)
            parity.protect(call.verdict.agreed)

    def _check_capacity(self, step: int) -> None:
        """Count both steps of parity before the first is written.

        We assume that the group's other nodes have as much state as this one.
        """
        ours = [
            header
            for slots in self._headers()
            for header in slots
            if header.complete and header.step == step
        ]
        held = sum(
            file.stat().st_size
            for file in self._shm.glob(NodeFiles(self._shm).parity("*", "*").name)
        )
        more = 2 * sum(header.own_bytes for header in ours) // self._seat.stripes - held
        if more > held // 2:
            check_parity_capacity(self._shm, {header.rank: header.end for header in ours}, more)

    def _wake(self, _: object) -> None:
        with self._news:
            self._news.notify_all()

    def _look(self, call: RoundRequest) -> RoundResponse:
        if not call.attempt:
            return collect_steps(self._headers(), call.verdict, self._oldest)
        if self._parity is None:
            is_advancing = 0 < call.verdict.safe < call.verdict.agreed
            return RoundResponse(waiting=is_advancing and call.verdict.safe in self._held)
        protection = self._protection
        if protection is None or not protection.done():
            return RoundResponse(waiting=True)
        error = protection.exception()
        return RoundResponse(
            problem=(str(error) or type(error).__name__) if error else None,
            damaged=isinstance(error, DamagedStripeError),
        )

    def _headers(self) -> list[list[SlotHeader]]:
        seat = self._seat
        return [
            [h for *_, h in iter_headers(self._shm, [rank]) if h.world_size == seat.world_size]
            for rank in seat.ranks
        ]


def serve_rounds(port: PeerServer, current: Callable[[], RoundRunner | None]) -> None:
    """Pass the requests of other nodes to the rounds of the current generation."""

    def answer(call: RoundRequest, channel: PeerChannel) -> None:
        rounds = current()
        if rounds is None:
            raise StateError(f"generation {call.generation} has not started")
        channel.send(rounds.answer(call))

    def begin(request: BeginRounds, _: PeerChannel) -> None:
        rounds = current()
        if rounds is not None:
            rounds.begin(request)

    port.handle(RoundRequest, answer)
    port.handle(BeginRounds, begin)
