"""One agent's part in the rounds of a generation: threads and connections around ``round_rules``.

Nothing happens until a rank rings the bell, a named pipe. On several nodes, each snapshot rings it.
On one node, only a large one does. That news climbs the tree, and the root then keeps one call
open. A node holds its answer back until it has something to say, so a round costs a few messages,
and no node polls.

The root is the first node of the tree. Each request carries a verdict, which tells the ranks which
steps to keep.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles, RoundFiles
from keepstep.protocol.peer_address import PeerAddress
from keepstep.snapshot.slots import SlotHeader, iter_headers
from keepstep.snapshot.writing.admission import check_parity_capacity
from keepstep.state.tree import StateError
from workers.replication.parity import DamagedStripeError, ParityWriter
from workers.replication.peer_port import PeerChannel, PeerServer
from workers.replication.round_rules import (
    RoundRequest,
    RoundResponse,
    RoundState,
    collect_steps,
    decide_round,
    merge_responses,
    oldest_usable_step,
    writes_parity_in_place,
)
from workers.system.background import start_thread

HOLD_S = 2.0  # a node answers after this long even without news, which shows that it is alive
SILENCE_S = 10.0
PAUSE_S = 0.1  # after a node did not answer
RETRY_PARITY_S = 1.0

UNPROTECTED = (
    "Other nodes have no backup of the newest steps, so losing a node may cost all steps since "
    "the last checkpoint. The reason: {}"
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
    has_auto_interval: bool = False  # of snapshots


class RoundRunner:
    """Answers the rounds on one node, and leads them if that node is the root.

    Create it before the ranks restore. ``parity`` is None on a single node. Raises OSError.

    Its threads call ``progress`` for the newest step that a rank of this node has finished, and
    ``warn`` with a message for the user.
    """

    def __init__(
        self,
        shm: Path,
        position: RoundPosition,
        parity: ParityWriter | None,
        progress: Callable[[], int],
        warn: Callable[[str], None],
    ) -> None:
        self._shm = shm
        self._position = position
        self._parity = parity
        self._get_finished_step = progress
        self._warn = warn
        self._files = RoundFiles(shm)
        self.request: RoundRequest | None = None  # the newest request that this node has acted on
        self.oldest_parity_step = 0  # the parity of older steps has been overwritten
        self._oldest_usable_step = 0  # older pending steps do not count for that request
        self._changed = threading.Condition()
        # One answer at a time: a parent that has lost patience calls again on a new connection.
        self._answering = threading.Lock()
        self._ended = threading.Event()
        self._channels: dict[PeerAddress, PeerChannel] = {}
        self._parity_write: Future[None] | None = None  # of ``request.verdict.agreed``
        # One parity write at a time: that of a step which the root has given up may still run.
        self._protecting = threading.Lock()
        self._bell = self._files.install_bell()
        has_restored_large = any(
            header.complete and header.large
            for slots in self._read_slot_headers()
            for header in slots
        )
        # Ranks that see a verdict take part in rounds, and hold the restored step until a newer one
        # is safe.
        if parity is not None or has_restored_large:
            first = RoundState.first(position.generation, position.restored)
            self._files.publish(first.request.verdict)
        if has_restored_large:
            self._files.ring()  # begin the rounds now, because that step may lack parity
        start_thread(self._listen_to_bell)

    def end(self) -> None:
        """Give no more verdicts, and write no more parity."""
        with self._changed:
            if not self._ended.is_set():
                self._ended.set()
                os.write(self._bell, b"!")  # wakes the thread that listens to it
            self._changed.notify_all()
        for channel in list(self._channels.values()):
            channel.interrupt()
        if self._parity:
            self._parity.interrupt()

    def _listen_to_bell(self) -> None:
        """Wake the waiting answers at each ring of the bell. The first one starts the rounds."""
        rounds_thread = None
        while os.read(self._bell, 4096):
            with self._changed:
                if self._ended.is_set():
                    os.close(self._bell)
                    return
                self._changed.notify_all()
            # The root leads the rounds, and any other node asks for them.
            if rounds_thread is None:
                is_root = self._position.parent is None
                rounds_thread = start_thread(self._lead if is_root else self._ask_parent)

    def _ask_parent(self) -> None:
        """Keep asking the parent to begin the rounds, until the first request arrives."""
        assert self._position.parent is not None
        while self.request is None and not self._ended.is_set():
            with (
                contextlib.suppress(ConnectionError),
                contextlib.closing(PeerChannel.open(self._position.parent, SILENCE_S)) as channel,
            ):
                channel.send(BeginRounds(self._position.generation))
            self._ended.wait(HOLD_S / 4)

    def begin(self, request: BeginRounds) -> None:
        """Treat a child's request for rounds like a ring of one of this node's ranks."""
        if request.generation == self._position.generation and not self._ended.is_set():
            self._files.ring()

    def _lead(self) -> None:
        """As the root, ask all nodes and decide, again and again, until the generation ends.

        It warns once about each kind of problem.
        """
        state = RoundState.first(self._position.generation, self._position.restored)
        given_warnings = set[str]()
        while not self._ended.is_set():
            try:
                response = self.answer(state.request)
            except StateError:  # if this lasts, the node counts as lost, or saving as overdue
                self._ended.wait(PAUSE_S)
                continue
            state = decide_round(state, response, time.monotonic())
            # ``state.problem`` says why parity has failed. A lasting cause pauses parity for a
            # while, but a damaged snapshot does not. We track the two apart, so that a warning
            # about damage does not suppress a later one about a lasting cause.
            cause = "paused" if state.pause_s else "damaged"
            if state.problem and cause not in given_warnings:
                given_warnings.add(cause)
                self._warn(UNPROTECTED.format(state.problem))

    def answer(self, request: RoundRequest) -> RoundResponse:
        """Act on ``request``, and return the answer of this node and all below it.

        Raises StateError if one of them gives none.
        """
        with self._answering:
            is_superseded = self.request is not None and request.number < self.request.number
            if request.generation != self._position.generation or is_superseded:
                raise StateError(
                    f"call {request.number} of generation {request.generation} is out of date"
                )
            # Send to all children first, so that they work while this node does.
            try:
                for child in self._position.children:
                    if child not in self._channels:
                        self._channels[child] = PeerChannel.open(child, SILENCE_S)
                    self._channels[child].send(request)
                responses = [self._await_own_answer(request)]
                for child in self._position.children:
                    responses.append(self._channels[child].receive(RoundResponse))
            except (OSError, StateError) as error:
                # Answers may still be on their way, so the next call needs new connections.
                while self._channels:
                    _, channel = self._channels.popitem()
                    channel.close()
                raise StateError(str(error)) from error
            batches = self._parity.batches if self._parity else 0
            own_progress = RoundResponse(progress=self._get_finished_step(), batches=batches)
            return merge_responses([*responses, own_progress])

    def _await_own_answer(self, request: RoundRequest) -> RoundResponse:
        """Act on a request, and return this node's answer once it has one, or after HOLD_S."""
        # The root repeats a request until it has all answers, so apply only a new one.
        if request != self.request:
            self._apply_request(request)
        with self._changed:
            self._changed.wait_for(
                lambda: self._ended.is_set() or not self._build_own_answer(request).waiting, HOLD_S
            )
            self._refuse_if_ended()
        return self._build_own_answer(request)

    def _refuse_if_ended(self) -> None:
        if self._ended.is_set():
            raise StateError(f"generation {self._position.generation} has ended")

    def _apply_request(self, request: RoundRequest) -> None:
        """Give the ranks the verdict of a new request, and start the parity if it asks for that.

        Raises OSError, StateError.
        """
        with self._changed:
            self._refuse_if_ended()
            self._files.publish(request.verdict)
            previous_verdict = self.request.verdict if self.request else None
            # Read the ranks' progress only after they can see the verdict. Until then, a rank may
            # have chosen to overwrite an older snapshot, so we must not offer one to the root.
            self._oldest_usable_step = oldest_usable_step(
                previous_verdict, request.verdict, self._get_finished_step()
            )
            if self._parity:
                write = self._parity_write
                if not request.attempt:  # the root collects
                    self._parity_write = None
                    self._parity.keep(request.parity_steps)
                elif write is None or (write.done() and write.exception()):  # first try, or a retry
                    self._parity_write = start_thread(self._write_parity, self._parity, request)
                    self._parity_write.add_done_callback(self._wake)
            self.request = request

    def _write_parity(self, parity: ParityWriter, request: RoundRequest) -> None:
        """Write the parity of the agreed step, after a pause if this is a retry."""
        self._ended.wait(RETRY_PARITY_S if request.attempt > 1 else 0)
        step = request.verdict.agreed
        position = self._position
        with self._protecting:
            # We assume that the other nodes of the parity group have as much state as this one.
            headers = [
                header
                for slots in self._read_slot_headers()
                for header in slots
                if header.complete and header.step == step
            ]
            own_bytes = max((header.own_bytes for header in headers), default=0)
            in_place = writes_parity_in_place(
                position.stripes, own_bytes, position.has_auto_interval
            )
            self._check_capacity(headers, kept_steps=1 if in_place else 2)
            if in_place:
                self.oldest_parity_step = step
            parity.protect(step, in_place)

    def _check_capacity(self, headers: Sequence[SlotHeader], kept_steps: int) -> None:
        """Raise StateError unless the parity of so many steps fits into memory.

        ``headers`` are those of one step's snapshots on this node.
        """
        parity_files = self._shm.glob(NodeFiles(self._shm).parity("*", "*").name)
        allocated_bytes = sum(file.stat().st_size for file in parity_files)
        # A rank's own state is cut into one stripe for each other node of the parity group. The
        # parity of a step is an XOR of stripes, so it has the size of one for each local rank.
        step_bytes = sum(header.own_bytes for header in headers) // self._position.stripes
        missing_bytes = kept_steps * step_bytes - allocated_bytes
        # Check only for a large growth. Each parity file checks for a small one itself.
        if missing_bytes > allocated_bytes // 2:
            slot_bytes = {header.rank: header.end for header in headers}
            check_parity_capacity(self._shm, slot_bytes, missing_bytes)

    def _wake(self, _: object) -> None:
        with self._changed:
            self._changed.notify_all()

    def _build_own_answer(self, request: RoundRequest) -> RoundResponse:
        """Return this node's answer to a request as things stand, which may be to ask again."""
        if not request.attempt:  # the root collects
            return collect_steps(
                self._read_slot_headers(), request.verdict, self._oldest_usable_step
            )
        if self._parity is None:
            return RoundResponse()
        write = self._parity_write
        if write is None or not write.done():
            return RoundResponse(waiting=True)
        error = write.exception()
        return RoundResponse(
            problem=(str(error) or type(error).__name__) if error else None,
            damaged=isinstance(error, DamagedStripeError),
        )

    def _read_slot_headers(self) -> list[list[SlotHeader]]:
        """Return the headers of each rank's slots, except those from another number of ranks."""
        position = self._position
        return [
            [
                header
                for *_, header in iter_headers(self._shm, [rank])
                if header.world_size == position.world_size
            ]
            for rank in position.ranks
        ]


def serve_rounds(peer_server: PeerServer, current: Callable[[], RoundRunner | None]) -> None:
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

    peer_server.handle(RoundRequest, answer)
    peer_server.handle(BeginRounds, begin)
