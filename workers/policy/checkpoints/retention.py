"""PURE: decides which old checkpoints to remove.

``keep_last`` checkpoints stay. They are the newest ones, except that the last good one before an
alarm takes the place of another. Nothing is removed before a checkpoint is verified, and nothing
that is in use.

An alarm is a sign that the training went wrong, such as NaN or a resume that differs. A rollback
abandons the checkpoints after the last good step.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import dropwhile

from workers.contract.agent_messages import CatalogEntry
from workers.policy.model.group import Group
from workers.policy.model.states import Restoring


def plan_pruning(group: Group, newest: str, found: Sequence[CatalogEntry]) -> tuple[str, ...]:
    """Return the URLs to remove, now that the checkpoint at the URL ``newest`` is verified.

    ``found``: all checkpoints in storage, newest first.
    """
    abandoned = [entry.url for entry in found if group.has_abandoned(entry)]
    # The verified checkpoint will go itself, so it cannot justify removing others.
    if newest in abandoned:
        return ()
    entries = [entry for entry in found if not group.has_abandoned(entry)]
    damaged = group.inventory.damaged_urls | {entry.url for entry in entries if entry.is_damaged}
    # Once the ranks train, they no longer need the restored checkpoint.
    is_restoring = not group.generation.has_progressed
    restored_url = group.restore.url if group.restore is not None and is_restoring else None
    valid = [entry for entry in entries if entry.manifest and entry.url not in damaged]
    staged = group.state.checkpoint if isinstance(group.state, Restoring) else None
    in_use = {restored_url, staged.url if staged else None}
    valid_urls = [entry.url for entry in valid]
    if newest not in valid_urls:
        return tuple(abandoned)
    # Checkpoints that are newer than the verified one stay until their own turn.
    ranked = _rank_by_worth(group, valid[valid_urls.index(newest) :])
    kept = {*in_use, *ranked[: group.spec.checkpoint.keep_last]}
    from_newest_on = list(dropwhile(lambda entry: entry.url != newest, entries))
    # This includes damaged ones, and the remains of an interrupted write or removal.
    removable = [entry.url for entry in reversed(from_newest_on) if entry.url not in kept]
    return (*abandoned, *removable)


def _rank_by_worth(group: Group, valid: Sequence[CatalogEntry]) -> list[str]:
    """Return the URLs of the ``valid`` checkpoints, which come newest first, by their worth."""
    finite = [entry for entry in valid if entry.finite and not entry.ruined and not entry.problem]
    # ``good_steps`` has the last good step before each alarm.
    before_alarms = [
        entry
        for step in reversed(group.protection.good_steps)
        for entry in [entry for entry in valid if entry.step <= step][:1]
    ]
    ranked = [
        valid[0],
        *finite[:1],  # for a rollback after NaN that is yet to be noticed
        *before_alarms[:1],
        *valid[:2],  # in case the newest gets damaged
        *before_alarms,
        *valid,
    ]
    return list(dict.fromkeys(entry.url for entry in ranked))
