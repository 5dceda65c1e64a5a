"""Finds nodes with a bad network through all-reduces of two nodes. PURE.

A pair that fails has two suspects. Each gets a second round with a node that has passed, and fails
only if that round fails too.
"""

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
    """Return a result for each of ``nodes``.

    ``partners``: other nodes that may help, but get no result.
    ``run``: tests several pairs at the same time, and returns a result for each pair.
    """
    tested = sorted(set(nodes))
    helpers = sorted(set(partners) - set(nodes))
    everyone = random.sample(tested, len(tested)) + random.sample(helpers, len(helpers))
    if len(everyone) < 2:
        return dict.fromkeys(
            tested, CheckResult(NAME, CheckStatus.SKIPPED, "there is no other node to test with")
        )

    # First round: random pairs. With an odd number of nodes, a helper completes the last pair.
    first_round = everyone[: len(tested) + len(tested) % 2]
    results = _run_pairs(list(zip(first_round[::2], first_round[1::2], strict=False)), run)
    suspects = [node for node in tested if node not in _list_passed_nodes(results)]
    # The second round needs a good node. If all pairs have failed, try other pairs to find one.
    if suspects and not _list_passed_nodes(results):
        results |= _find_working_pair(everyone, run)
        suspects = [node for node in suspects if node not in _list_passed_nodes(results)]
    good_nodes = _list_passed_nodes(results)
    # Without a good node, we cannot tell which node of a pair is to blame.
    if not good_nodes:
        return {node: _mark_unproven(results.get(node)) for node in tested}

    # Second round: each suspect with a good node, as many at once as there are good nodes.
    for start in range(0, len(suspects), len(good_nodes)):
        pairs = list(zip(suspects[start:], good_nodes, strict=False))
        second_results = _run_pairs(pairs, run)
        results |= {suspect: second_results[suspect] for suspect, _ in pairs}
    return {node: results[node] for node in tested}


def _run_pairs(pairs: list[NodePair], run: PairRunner) -> dict[str, CheckResult]:
    """Run the pairs, and give both nodes of each its result, with the partner's name."""
    results = {}
    for (first, second), result in zip(pairs, run(pairs), strict=True):
        results[first] = replace(result, message=f"with {second}: {result.message}")
        results[second] = replace(result, message=f"with {first}: {result.message}")
    return results


def _list_passed_nodes(results: dict[str, CheckResult]) -> list[str]:
    return [node for node, result in results.items() if result.status is CheckStatus.PASSED]


def _find_working_pair(everyone: list[str], run: PairRunner) -> dict[str, CheckResult]:
    """Let a third node try both nodes of the first pair.

    With one bad node among the three, one of these pairs works.
    """
    results: dict[str, CheckResult] = {}
    if len(everyone) < 3:
        return results
    third_node = everyone[-1]
    for node in everyone[:2]:
        results |= _run_pairs([(node, third_node)], run)
        if _list_passed_nodes(results):
            break
    return results


def _mark_unproven(result: CheckResult | None) -> CheckResult:
    """Turn a failed or missing result into an unknown one, because no pair has worked."""
    if result is not None and result.status is not CheckStatus.FAILED:
        return result
    why = "No pair of nodes works, so it is unclear which node is to blame"
    return CheckResult(
        NAME, CheckStatus.UNKNOWN, why if result is None else f"{result.message}. {why}"
    )
