"""PURE: which slots a rank may overwrite while the agents run rounds.

For those, see ``workers.replication.round_rules``.

A rank holds the safe step, its pinned step, and its pending step: the one that a round may make
safe. So the ranks always have a step in common, however late each one sees a verdict.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keepstep.protocol.round_files import RoundVerdict
from keepstep.snapshot.formats.slots import NOTHING, SlotHeader


def pending_step(headers: Sequence[SlotHeader], verdict: RoundVerdict) -> int | None:
    """Return the rank's step for the current round.

    Later ones do not count, or checkpoints would fill all slots during a long round.
    """
    steps = (header.step for header in headers if header.complete and header.large)
    return min((step for step in steps if step >= verdict.first_pending), default=None)


def is_behind(verdict: RoundVerdict, step: int, every: int) -> bool:
    """Whether a snapshot was due since the safe step.

    All ranks find the same, whatever each one has skipped, so they meet again.
    """
    return step // every > verdict.safe // every


def wants_snapshot(headers: Sequence[SlotHeader], verdict: RoundVerdict, step: int) -> bool:
    """Whether a snapshot of ``step`` can serve a round.

    Until the rank holds a safe step, its second slot is free to serve a restart.
    """
    holds_older = any(header.complete and header.step < verdict.first_pending for header in headers)
    return step >= verdict.next and (pending_step(headers, verdict) is None or not holds_older)


def choose_slot(
    headers: Sequence[SlotHeader], verdict: RoundVerdict, limit: int, urgent: bool
) -> int | None:
    """Return the index of the slot for a snapshot, or None.

    A slot that does not exist has the header NOTHING, and ``limit`` may exist.

    ``urgent``: as a last resort, give up the safe step if all ranks have a newer one.
    """
    missing = [i for i, header in enumerate(headers) if header is NOTHING]
    new = missing if len(headers) - len(missing) < limit else []
    last_resort = list_free_slots(headers, replace(verdict, safe=verdict.agreed)) if urgent else []
    candidates = [*list_free_slots(headers, verdict), *new, *last_resort]
    return candidates[0] if candidates else None


def list_free_slots(headers: Sequence[SlotHeader], verdict: RoundVerdict) -> list[int]:
    """Return the indexes of the existing slots that may be overwritten, best first."""
    older = [
        header.step for header in headers if header.complete and header.step < verdict.first_pending
    ]
    # Before the first round, ranks may share the oldest.
    safe = verdict.safe if verdict.safe in older else min(older, default=None)
    kept = safe, pending_step(headers, verdict)
    held = [header.complete and (header.pinned or header.step in kept) for header in headers]
    free = [i for i, header in enumerate(headers) if header is not NOTHING and not held[i]]
    return sorted(free, key=lambda i: (headers[i].complete, headers[i].sequence))
