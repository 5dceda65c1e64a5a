"""The rules for verifying a resume: which step to repeat on purpose, and what the ranks' verdicts add up to."""

from __future__ import annotations

from collections.abc import Collection

from keepstep.protocol.verification import SketchHeader, Verification

MAX_REPEAT_SECONDS = 10.0  # for several steps. A single step may take any time


def is_proven(headers: Collection[SketchHeader]) -> bool:
    """Return whether a resume of this job and stage has passed, according to the newest sketches."""
    newest = max(((header.generation, header.step) for header in headers), default=None)
    verdicts = {header.last_verification for header in headers if (header.generation, header.step) == newest}
    return Verification.DIFFERS not in verdicts and any(verdict and verdict.has_passed for verdict in verdicts)


def repeat_base(newest_step: int, headers: Collection[SketchHeader]) -> int | None:
    """Return the older step to resume from on purpose, or None to resume from ``newest_step``.

    ``headers``: the sketches, of any ranks, of the states that can be restored."""
    if is_proven(headers) or any(header.base_step == newest_step for header in headers):
        return None
    return max((header.base_step for header in headers if _is_worth_repeating(header, newest_step)), default=None)


def _is_worth_repeating(header: SketchHeader, newest_step: int) -> bool:
    steps = newest_step - header.base_step
    is_cheap = steps == 1 or steps * header.step_seconds <= MAX_REPEAT_SECONDS
    return header.base_step < header.step <= newest_step and is_cheap
