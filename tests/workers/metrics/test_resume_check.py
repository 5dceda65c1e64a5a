"""The check of a resume, from a rank's buffer through the agent's recorder to the text of the warning."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from tests.workers.make import spec
from tests.workers.metrics.recording import Node
from tests.workers.metrics.recording import node as node  # a fixture


def loss(step: int) -> float:
    return 1 + 400 / (step + 99) + step * 7 % 11 / 1000


def resume(node: Node, generation: int, steps: range, losses: Iterable[float]) -> None:
    given = spec(storage_url=node.storage, attempt=node.attempt)
    node.recorder.check.launched(given, generation, steps[0] - 1)
    node.restart_rank(generation)
    values = dict(zip(steps, losses, strict=True))
    node.train(steps, lambda step: {"seconds": 9.0**generation, "loss": values[step]})


def found(node: Node) -> list[tuple[int, str]]:
    node.recorder.flush()
    return [(generation, text.partition(". ")[0].partition("resumed ")[2]) for generation, text in node.recorder.check.warnings]


def test_only_the_wrong_one_of_quick_restarts_is_named(node: Node) -> None:
    resume(node, 1, range(1, 5001), map(loss, range(1, 5001)))
    resume(node, 2, range(4991, 4995), map(loss, range(4991, 4995)))
    resume(node, 4, range(4995, 5000), map(loss, range(1, 6)))
    resume(node, 5, range(5000, 5030), map(loss, range(6, 36)))
    assert found(node)[:1] == [(3, "after step 4994: `loss` went from 1.083 to 4.963")]
    assert not node.recorder.check.pending


def test_another_attempt_compares_losses_as_they_arrive(node: Node, tmp_path: Path) -> None:
    resume(node, 1, range(1, 100), map(loss, range(1, 100)))
    other = Node(tmp_path / "other", node.storage, attempt=2)
    resume(other, 2, range(91, 92), [loss(1)])
    assert found(node) == found(other) == []
    other.train([92, 93], lambda _: {"loss": 4.9})
    assert found(other) == found(other) == [(1, "after step 90: `loss` went from 3.139 to 4.9")]


def test_a_retry_and_a_start_from_zero_have_nothing_to_compare(node: Node) -> None:
    resume(node, 1, range(500, 600), map(loss, range(1, 101)))
    resume(node, 2, range(1, 30), [9.0] * 29)
    assert found(node) == []
