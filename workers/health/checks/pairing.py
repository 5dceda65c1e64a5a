"""Finds nodes with a bad network through all-reduces of two nodes. Pure.

A pair that fails has two suspects. Each gets a second round with a node that has passed, and fails
only if that round fails too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random

from workers.contract.health import CheckResult, CheckStatus

NodePair = tuple[str, str]
# Runs pairs at the same time; no node is in two of them.
PairRunner = Callable[[list[NodePair]], list[CheckResult]]
NAME = "network"


def check_in_pairs(
    nodes: Sequence[str], partners: Sequence[str], run: PairRunner, random: Random
) -> dict[str, CheckResult]:
    """Return a result for each of ``nodes``. ``partners``: other nodes that may help."""
    wanted = sorted(set(nodes))
    helpers = sorted(set(partners) - set(nodes))
    everyone = random.sample(wanted, len(wanted)) + random.sample(helpers, len(helpers))
    if len(everyone) < 2:
        return dict.fromkeys(
            wanted, CheckResult(NAME, CheckStatus.SKIPPED, "there is no other node to test with")
        )
    first = everyone[: len(wanted) + len(wanted) % 2]
    results = _play(list(zip(first[::2], first[1::2], strict=False)), run)
    suspects = [node for node in wanted if node not in _list_passed_nodes(results)]
    if suspects and not _list_passed_nodes(results):
        results |= _find_working_pair(everyone, run)
        suspects = [node for node in suspects if node not in _list_passed_nodes(results)]
    good = _list_passed_nodes(results)
    if not good:
        return {node: _mark_unproven(results.get(node)) for node in wanted}
    for start in range(0, len(suspects), len(good)):
        pairs = list(zip(suspects[start:], good, strict=False))
        second = _play(pairs, run)
        results |= {suspect: second[suspect] for suspect, _ in pairs}
    return {node: results[node] for node in wanted}


def _play(pairs: list[NodePair], run: PairRunner) -> dict[str, CheckResult]:
    results = zip(pairs, run(pairs), strict=True)
    return {
        node: replace(one, message=f"with {other}: {one.message}")
        for pair, one in results
        for node, other in (pair, pair[::-1])
    }


def _list_passed_nodes(results: dict[str, CheckResult]) -> list[str]:
    return [node for node, result in results.items() if result.status is CheckStatus.PASSED]


def _find_working_pair(everyone: list[str], run: PairRunner) -> dict[str, CheckResult]:
    """Let a third node try both nodes of the first pair.

    With one bad node among the three, one of these pairs works.
    """
    results: dict[str, CheckResult] = {}
    for node in everyone[:2] if len(everyone) > 2 else ():
        results |= _play([(node, everyone[-1])], run)
        if _list_passed_nodes(results):
            break
    return results


def _mark_unproven(result: CheckResult | None) -> CheckResult:
    if result is not None and result.status is not CheckStatus.FAILED:
        return result
    why = "No pair of nodes works, so it is unclear which node is to blame"
    return CheckResult(
        NAME, CheckStatus.UNKNOWN, why if result is None else f"{result.message}. {why}"
    )
