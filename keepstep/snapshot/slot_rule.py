"""PURE: which slots a rank may overwrite while the agents run rounds (see ``workers.state.round_rules``).

A rank holds the safe step, its pinned step, and its pending steps: those that a round may still make safe. So the ranks always have a step
in common, however late each one sees a verdict.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.snapshot.slots import Header


@dataclass(frozen=True)
class Verdict:
    """What the rounds have settled. No field ever decreases within a generation."""

    safe: int = 0  # all ranks have this step; 0: none yet
    agreed: int = 0  # likewise; newer than ``safe`` while its parity is computed
    next: int = 1  # the first step that may still become safe


def is_pending(header: Header, verdict: Verdict) -> bool:
    return header.complete and header.large and header.step >= verdict.next and header.step > verdict.safe


def is_behind(verdict: Verdict, step: int, every: int) -> bool:
    """Whether a snapshot was due since the safe step. All ranks find the same, whatever each one has skipped, so they meet again."""
    return step // every > verdict.safe // every


def wants(headers: Sequence[Header], verdict: Verdict, step: int) -> bool:
    """Whether a snapshot of ``step`` can serve a round."""
    return step >= verdict.next and not any(is_pending(header, verdict) for header in headers)


def free_slots(headers: Sequence[Header], verdict: Verdict, urgent: bool = False) -> list[int]:
    """Return the indexes of the slots that may be overwritten, best first. ``urgent``: give up the safe step if all have a newer one."""
    complete = [header.step for header in headers if header.complete and not is_pending(header, verdict)]
    safe = verdict.safe if verdict.safe in complete else min(complete, default=None)  # before the first round, ranks may share the oldest
    if urgent and verdict.agreed > verdict.safe:
        safe = verdict.agreed
    free = [i for i, h in enumerate(headers) if not (h.complete and (h.pinned or h.step == safe or is_pending(h, verdict)))]
    return sorted(free, key=lambda i: (headers[i].complete, headers[i].sequence))
