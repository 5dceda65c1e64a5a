"""Selects the warnings that a job and its incidents show. PURE. A warning is an event with a reason in WARNINGS."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from keepstep.protocol.verification import Verification
from keepstep.reasons import RECURRING, WARNINGS, Affects, EventReason
from orchestrator.core.model import Event, Job
from workers.contract.messages import FollowUp, Incident

MAX_PER_REASON = 10


def distinct(warnings: Iterable[Event]) -> list[Event]:
    """Return the first warnings of each reason, in their order. A text that several nodes or attempts reported appears once."""
    texts, found = defaultdict[str, set[str]](set), []
    for warning in warnings:
        known = texts[warning.reason]
        if warning.message not in known and len(known) < MAX_PER_REASON:
            known.add(warning.message)
            found.append(warning)
    return found


def of_job(job: Job, warnings: Sequence[Event]) -> list[Event]:
    """Return what a job shows: the first warnings of each reason, but the newest of those that recur. Overdue saving says if it is over."""
    first = distinct(warning for warning in warnings if warning.reason not in RECURRING)
    newest = distinct(warning for warning in reversed(warnings) if warning.reason in RECURRING)[::-1]
    return first + [replace(each, message=f"This is over: {each.message}") if _is_over(each, job) else each for each in newest]


def _is_over(warning: Event, job: Job) -> bool:
    since = job.backlog.overdue_since
    return warning.reason == EventReason.SAVING_OVERDUE and (since is None or warning.at < since)


def of_incident(incident: Incident, warnings: Iterable[Event]) -> list[Event]:
    """Return those of a job's warnings that put the resume after ``incident`` in doubt."""
    if incident.action in (FollowUp.STOP, FollowUp.RESTART_RANK):  # nothing was restored
        return []
    return distinct(warning for warning in warnings if _concerns(warning, incident))


def _concerns(warning: Event, incident: Incident) -> bool:
    if warning.reason == EventReason.RESUME_DIFFERS:  # one resume may close the incidents of several generations
        return incident.verification is Verification.DIFFERS and warning.message.startswith(incident.verification_detail)
    affects = WARNINGS[warning.reason]
    return affects is Affects.EVERY_RESUME or (affects is Affects.ONE_RESUME and warning.generation == incident.generation)
