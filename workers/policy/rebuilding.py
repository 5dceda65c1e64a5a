"""PURE: finds the ranks whose own part parity can rebuild, and from which nodes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Set

from keepstep.snapshot.neighbor import InboxAddress
from workers.contract.agent_messages import Rebuild

Cover = tuple[InboxAddress, tuple[int | None, ...]]  # a node, and the ranks that one of its parity files covers, by stripe


def rebuilds(covers: Iterable[Cover], places: Mapping[int, InboxAddress], wanted: Set[int]) -> dict[int, Rebuild]:
    """Return how parity can rebuild the ``wanted`` ranks. Leave out those that it cannot.

    ``places``: a node with each rank's own part. Each stripe of the rank needs a node with
    parity that covers it, and the own parts of all other ranks that this parity covers. We go by
    what the files say, because the groups that wrote them may be gone."""
    usable: dict[tuple[int, int], dict[int, Cover]] = defaultdict(dict)  # (rank, number of stripes) -> stripe -> its parity
    for node, ranks in covers:
        for stripe, rank in enumerate(ranks):
            if rank is not None and rank in wanted and all(other in places for other in ranks if other not in (rank, None)):
                usable[rank, len(ranks)].setdefault(stripe, (node, ranks))
    found = {}
    for (rank, count), by_stripe in usable.items():
        if len(by_stripe) == count:
            others = {other: places[other] for _, ranks in by_stripe.values() for other in ranks if other is not None and other != rank}
            found[rank] = Rebuild(tuple(by_stripe[stripe][0] for stripe in range(count)), tuple(sorted(others.items())))
    return found


def share_parity(covers: Iterable[Cover], ranks: Set[int]) -> bool:
    """Return whether two of ``ranks`` were on different nodes of one group."""
    return any(len(ranks & set(covered)) > 1 for _, covered in covers)
