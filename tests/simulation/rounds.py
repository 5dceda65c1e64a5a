"""The real rules of ranks, nodes and the root in a world of random step times, delays, drops, pins and kills.

The checks run after each event that destroys bytes, so they hold for a kill at any moment. Some kills also start a new generation.
"""

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

from keepstep.protocol.node_files import SLOTS, RoundVerdict
from keepstep.snapshot.slots import COMPLETE, INVALID, NOTHING, WRITING, SlotHeader
from keepstep.snapshot.writing import slot_rule
from workers.replication import round_rules
from workers.replication.round_rules import RoundRequest, RoundResponse, RoundState, collect_steps, merge_responses, oldest_usable_step

ROUNDS = 30  # a run lasts about this many


@dataclass(frozen=True)
class RoundsConfig:
    """Times are seconds, and the longest that a thing takes."""

    nodes: int = 2
    ranks_per_node: int = 1
    step_s: float = 2.0
    latency_s: float = 0.01
    parity_s: float = 0.5
    every: int = 1  # steps between snapshots
    pin_every: int = 0
    drift: bool = False  # ranks never wait for each other, and take only pinned snapshots
    drops: float = 0.0  # share of the snapshots
    failures: float = 0.0  # share of the calls to protect a step
    limit: int = SLOTS
    kills: int = 0
    damage: bool = False  # is the reason of the failures

    @classmethod
    def of(cls, dice: random.Random) -> RoundsConfig:
        pick, drift = dice.choice, dice.random() < 0.1
        return cls(
            pick((1, 2, 3, 4)), pick((1, 2)), pick((0.05, 0.3, 2, 30)), pick((0.001, 0.05, 0.5)), pick((0.01, 0.5, 2)), pick((1, 1, 2, 7)),
            pick((5, 13) if drift else (0, 2, 5, 13)), drift, pick((0, 0, 0.03)), pick((0, 0, 0, 0.05, 1)), pick((3, 3, 3, 2)),
            pick((0, 1, 3)), dice.random() < 0.5,
        )  # fmt: skip

    @property
    def round_s(self) -> float:
        return self.step_s * (self.pin_every if self.drift else self.every) + 6 * self.latency_s + self.parity_s


@dataclass
class Rank:
    slots: list[SlotHeader] = field(default_factory=lambda: [NOTHING] * SLOTS)
    step: int = 0
    slowness: float = 1.0

    def steps(self) -> set[int]:
        return {header.step for header in self.slots if header.complete}


@dataclass
class Node:
    ranks: list[Rank]
    verdict: RoundVerdict = field(default_factory=RoundVerdict)
    parity: set[int] = field(default_factory=set)
    call: RoundRequest | None = None  # that it has not answered yet
    protection: RoundResponse | None = None
    oldest: int = 0


class RoundsSimulation:
    def __init__(self, seed: int, config: RoundsConfig | None = None) -> None:
        self.dice = random.Random(seed)
        self.config = config = config or RoundsConfig.of(self.dice)
        self.nodes = [Node([Rank() for _ in range(config.ranks_per_node)]) for _ in range(config.nodes)]
        self.ranks = [rank for node in self.nodes for rank in node.ranks]
        self.now, self.generation = 0.0, -1
        self.safe: list[tuple[float, int]] = []  # (time, step)
        self.needs_parity = False
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def run(self) -> None:
        length_s = ROUNDS * self.config.round_s
        self._start(0)
        for at in sorted(self.dice.uniform(0, length_s) for _ in range(self.config.kills)):
            self._run_until(at)
            self._kill()
        self._run_until(length_s)
        for _ in range(3):  # a run of misses may take long, but it ends
            known, limit = len(self.safe), self.now + 10 * length_s
            while len(self.safe) == known:
                assert self.now < limit, f"the safe step stays at {self.root.request.verdict.safe}"
                self._run_until(self.now + self.config.round_s)

    def _run_until(self, end: float) -> None:
        while self._events and self._events[0][0] <= end:
            self.now, _, event = heapq.heappop(self._events)
            event()
        self.now = end

    def _within(self, seconds: float, event: Callable[[], None], least: float = 0.0) -> None:
        heapq.heappush(self._events, (self.now + seconds * self.dice.uniform(least, 1), next(self._order), event))

    # what must hold

    def _common(self) -> set[int]:
        return set.intersection(*(rank.steps() for rank in self.ranks))

    def _protected(self) -> set[int]:
        return self._common().intersection(*(node.parity for node in self.nodes))

    def _check(self) -> None:
        assert not self.safe or self._common(), "the ranks have no step in common"
        assert not self.needs_parity or self._protected(), "no common step has parity, and the user does not know"

    # failures

    def _kill(self) -> None:
        lost = self.dice.choice(self.nodes) if self._protected() and self.dice.random() < 0.5 else None
        restored = max(self._protected() if lost else self._common(), default=0)
        for node in self.nodes:
            node.parity &= set() if node is lost else {restored}
            for rank in node.ranks:
                kept = [replace(h, pinned=False, state=h.state if h.complete and h.step <= restored else INVALID) for h in rank.slots]
                rank.slots = [old if old is NOTHING else new for old, new in zip(rank.slots, kept, strict=True)]
        self.needs_parity &= bool(self._protected())
        self._start(restored)

    def _start(self, restored: int) -> None:
        self._events, self.generation, self._arrived = [], self.generation + 1, 0
        self.root = RoundState.first(self.generation, restored)
        self._checkpoints: set[int] = set()  # that are being written
        for node in self.nodes:
            node.verdict, node.call, node.protection = self.root.request.verdict, None, None
            for rank in node.ranks:
                rank.step, rank.slowness = restored, self.dice.uniform(1, 1.03)
                self._train(node, rank)
        self._send()

    # ranks

    def _train(self, node: Node, rank: Rank) -> None:
        self._within(self.config.step_s * rank.slowness, partial(self._finish_step, node, rank), least=0.95)

    def _finish_step(self, node: Node, rank: Rank) -> None:
        rank.step += 1
        self._snapshot(node, rank, patience=50)

    def _snapshot(self, node: Node, rank: Rank, patience: int) -> None:
        config, verdict = self.config, node.verdict
        asked = bool(config.pin_every) and rank.step % config.pin_every == 0
        pin = asked and not any(header.complete and header.pinned for header in rank.slots)
        due = asked or (not config.drift and slot_rule.is_behind(verdict, rank.step, config.every))
        if pin or (due and slot_rule.wants_snapshot(rank.slots, verdict, rank.step)):
            index = slot_rule.choose_slot(rank.slots, verdict, config.limit, urgent=pin)
            if index is not None:
                self._within(config.step_s / 4, partial(self._write, node, rank, index, rank.step, pin))  # its verdict may be old by then
            elif pin and patience:
                assert config.limit < SLOTS, "a checkpoint waits although there is room"
                self._within(config.latency_s, partial(self._snapshot, node, rank, patience - 1), least=1)
                return
        self._arrived += 1
        if config.drift:
            self._train(node, rank)
        elif self._arrived % len(self.ranks) == 0:
            for each in self.nodes:
                for other in each.ranks:
                    self._train(each, other)

    def _write(self, node: Node, rank: Rank, index: int, step: int, pin: bool) -> None:
        assert not (rank.slots[index].complete and rank.slots[index].pinned), "a pinned slot is overwritten"
        header = rank.slots[index] = replace(NOTHING, state=WRITING, step=step, sequence=next(self._order), large=True)
        self._check()

        def finish() -> None:
            rank.slots[index] = replace(header, state=INVALID if self.dice.random() < self.config.drops else COMPLETE, pinned=pin)
            if pin and step not in self._checkpoints:
                self._checkpoints.add(step)
                self._within(self.config.step_s * 4, partial(self._unpin, step))
            self._answer_if_ready(node)

        self._within(self.config.step_s / 2, finish)

    def _unpin(self, step: int) -> None:
        """Like the coordinator, also release the pins that only some ranks have."""
        self._checkpoints.remove(step)
        later = {pinned for pinned in self._common() if pinned > step}
        for rank in self.ranks:
            rank.slots = [replace(h, pinned=False) if h.pinned and h.step not in later else h for h in rank.slots]

    # nodes and the root

    def _send(self) -> None:
        self._answers: list[RoundResponse] = []
        for node in self.nodes:
            self._within(self.config.latency_s, partial(self._follow, node, self.root.request))

    def _follow(self, node: Node, call: RoundRequest) -> None:
        node.oldest = oldest_usable_step(node.verdict if call.number > 1 else None, call.verdict, max(rank.step for rank in node.ranks))
        node.verdict, node.call = call.verdict, call
        if not call.attempt:
            node.protection = None
            node.parity &= call.parity_steps
            self._check()
        elif node.protection is None or node.protection.problem:
            node.protection = RoundResponse(waiting=True)
            self._within(self.config.parity_s, partial(self._protect, node, call.verdict.agreed))
        self._answer_if_ready(node)

    def _protect(self, node: Node, step: int) -> None:
        assert step in self._common() or step < node.verdict.agreed, "a step was overwritten during its round"
        failed = self.dice.random() < self.config.failures
        node.parity |= set() if failed else {step}
        node.protection = RoundResponse(problem="why" if failed else None, damaged=failed and self.config.damage)
        self._answer_if_ready(node)

    def _answer_if_ready(self, node: Node) -> None:
        if node.call is not None:
            slots = [rank.slots for rank in node.ranks]
            answer = node.protection if node.call.attempt else collect_steps(slots, node.call.verdict, node.oldest)
            if answer is not None and not answer.waiting:
                node.call, answer = None, replace(answer, progress=max(rank.step for rank in node.ranks))
                self._within(self.config.latency_s, partial(self._hear, answer))

    def _hear(self, answer: RoundResponse) -> None:
        self._answers.append(answer)
        if len(self._answers) == len(self.nodes):
            before, self.root = self.root.request.verdict, round_rules.decide_round(self.root, merge_responses(self._answers), self.now)
            call = self.root.request
            assert call.verdict.safe >= before.safe
            assert call.verdict.next >= before.next
            if call.verdict.safe > before.safe:
                self.safe.append((self.now, call.verdict.safe))
                self.needs_parity = self.root.problem is None and self.config.limit == SLOTS
            assert not call.protected or call.protected in self._protected() or self.config.limit < SLOTS, "the user gets a wrong step"
            self._send()
