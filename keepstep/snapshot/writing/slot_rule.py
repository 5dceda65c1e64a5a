"""PURE: which slots a rank may overwrite while the agents run rounds.

In a *round*, the agents make a large snapshot the *safe* step: all ranks have it, and parity
protects it. See ``workers.replication.round_rules``. Their *verdict* has that step as ``safe``. It
also has ``agreed``, a step that all ranks have but that may still lack parity, and ``next``, the
first step that may become safe. ``first_pending`` is the first such step after ``safe``.

A rank holds the safe step, its pinned step, and its pending step: the one that a round may make
safe. So the ranks always have a step in common, however late each one sees a verdict.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keepstep.protocol.node_files import RoundVerdict
from keepstep.snapshot.slots import NOTHING, SlotHeader


def pending_step(headers: Sequence[SlotHeader], verdict: RoundVerdict) -> int | None:
    """Return the rank's step for the current round: its oldest that a round may still make safe.

    Later ones do not count, or checkpoints would fill all slots during a long round.
    """
    steps = (header.step for header in headers if header.complete and header.large)
    return min((step for step in steps if step >= verdict.first_pending), default=None)


def is_behind(verdict: RoundVerdict, step: int, every: int) -> bool:
    """Whether a snapshot was due since the safe step, with one due ``every`` so many steps.

    All ranks get the same answer, whatever each one has skipped, so they meet again.
    """
    return step // every > verdict.safe // every


def wants_snapshot(headers: Sequence[SlotHeader], verdict: RoundVerdict, step: int) -> bool:
    """Whether a snapshot of ``step`` is of use.

    A round needs one pending step from each rank, so a second one is useless to it. But until the
    rank holds a safe step, its second slot is free, and a newer snapshot there can serve a restart.
    """
    holds_older = any(header.complete and header.step < verdict.first_pending for header in headers)
    if step < verdict.next:
        return False
    return pending_step(headers, verdict) is None or not holds_older


def choose_slot(
    headers: Sequence[SlotHeader], verdict: RoundVerdict, limit: int, urgent: bool
) -> int | None:
    """Return the index of the slot to write the next snapshot into, or None if there is none.

    Prefer a free slot, and then a new one, as long as fewer than ``limit`` exist. A slot that does
    not exist yet has the header NOTHING.

    ``urgent``: as a last resort, keep the agreed step instead of the safe step, which frees the
    safe step's slot if all ranks have a newer one.
    """
    candidates = list_free_slots(headers, verdict)
    missing = [i for i, header in enumerate(headers) if header is NOTHING]
    existing_count = len(headers) - len(missing)
    if existing_count < limit:
        candidates += missing
    if urgent:
        candidates += list_free_slots(headers, replace(verdict, safe=verdict.agreed))
    return candidates[0] if candidates else None


def list_free_slots(headers: Sequence[SlotHeader], verdict: RoundVerdict) -> list[int]:
    """Return the indexes of the existing slots that may be overwritten, best first."""
    older_steps = [
        header.step for header in headers if header.complete and header.step < verdict.first_pending
    ]
    # If the rank does not hold the safe step, as before the first round, keep its oldest step
    # instead. That may be the only one that all ranks have.
    safe_step = verdict.safe if verdict.safe in older_steps else min(older_steps, default=None)
    kept_steps = safe_step, pending_step(headers, verdict)
    is_held = [
        header.complete and (header.pinned or header.step in kept_steps) for header in headers
    ]
    free = [i for i, header in enumerate(headers) if header is not NOTHING and not is_held[i]]
    # Incomplete slots come first, then the oldest.
    return sorted(free, key=lambda i: (headers[i].complete, headers[i].sequence))
