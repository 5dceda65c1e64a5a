"""PURE: decides which old checkpoints to remove.

Always kept: the newest verified checkpoint and all newer ones, at least two undamaged ones, and
those in use. Nothing is removed before one is verified. A few older checkpoints at growing
distances stay too, and so do the last good ones before alarms.

An alarm is a sign that the training went wrong, such as NaN or a resume that differs. A rollback
abandons the checkpoints after the last good step.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import dropwhile

from workers.contract.agent_messages import CatalogEntry, RestoreRejection
from workers.policy.model.group import Group
from workers.policy.model.states import Restoring

KEEP_AT_LEAST = 2
OLDER = (4, 1, 0)  # checkpoints beside ``keep_last``, by how often storage was full
FULL_S = 6 * 3600.0  # for this long after the last time


def count_older_to_keep(group: Group, now: float) -> int:
    """Return how many older checkpoints to keep beside ``keep_last``.

    The more often storage was full recently, the fewer.
    """
    recently_full = [at for at in group.checkpointing.full_at if now - at < FULL_S]
    return OLDER[len(recently_full)]


def plan_pruning(
    group: Group,
    newest: str,
    found: Sequence[CatalogEntry],
    older: int = OLDER[0],
) -> tuple[str, ...]:
    """Return the URLs to remove, now that the checkpoint at the URL ``newest`` is verified.

    ``found``: all checkpoints in storage, newest first. ``older``: how many to keep beside the
    ``keep_last`` newest.

    The result has three kinds: abandoned checkpoints, old ones that nothing needs, and the remains
    of interrupted writes or removals.
    """
    abandoned = [entry.url for entry in found if group.has_abandoned(entry)]
    # The verified checkpoint will go itself, so it cannot justify removing others.
    if newest in abandoned:
        return ()
    entries = [entry for entry in found if not group.has_abandoned(entry)]
    damaged = group.inventory.damaged_urls | {
        entry.url
        for entry in entries
        if entry.problem is not None and entry.problem.why is RestoreRejection.DAMAGED
    }
    # Once the ranks train, they no longer need the restored checkpoint.
    is_restoring = not group.generation.has_progressed
    restored_url = group.restore.url if group.restore is not None and is_restoring else None
    valid = [entry for entry in entries if entry.manifest and entry.url not in damaged]
    ways_back = _find_ways_back(group, valid, older)
    staged = group.state.checkpoint if isinstance(group.state, Restoring) else None
    in_use = {restored_url, staged.url if staged else None, *ways_back}
    removable = select_removable(
        [entry.url for entry in entries if entry.manifest],
        group.spec.checkpoint.keep_last,
        verified={newest},
        in_use=in_use,
        damaged=damaged,
    )
    # Older folders without a manifest are left from an interrupted write or removal.
    from_newest_on = dropwhile(lambda entry: entry.url != newest, entries)
    leftovers = [
        entry.url for entry in from_newest_on if not entry.manifest and entry.url not in in_use
    ]
    return (*abandoned, *removable, *leftovers)


def _find_ways_back(group: Group, valid: Sequence[CatalogEntry], older: int) -> set[str]:
    """Return the URLs of the checkpoints to which a rollback or the user may want to go back.

    ``valid``: the undamaged checkpoints, newest first. ``older``: how many to keep beside the
    ``keep_last`` newest.
    """
    # A ruined checkpoint is full of NaN. If all are, they hold it on purpose.
    good = [entry for entry in valid if not entry.ruined] or valid
    keep_last = max(KEEP_AT_LEAST, group.spec.checkpoint.keep_last)
    kept = thin_checkpoints(good, keep_last, older)
    # Add the newest usable one with finite metrics, and the newest from before each alarm.
    kept += [entry for entry in good if entry.finite and entry.problem is None][:1]
    # ``good_steps`` has the last good step before each alarm.
    for step in group.protection.good_steps:
        kept += [entry for entry in good if entry.step <= step][:1]
        # Keep a ruined one too, because its NaN may have nothing to do with the alarm.
        kept += [entry for entry in valid if entry.step <= step][:1]
    return {entry.url for entry in kept}


def thin_checkpoints(
    newest_first: Sequence[CatalogEntry], last: int, older: int
) -> list[CatalogEntry]:
    """Return the ``last`` newest checkpoints and ``older`` more, spread over the job's history.

    The distances of the older ones from the newest should grow by similar factors. So it keeps
    dropping the one whose two neighbors are closest by that measure. Step 0 counts as the oldest
    neighbor.
    """
    kept = list(newest_first)
    while len(kept) > last + older:
        steps = [checkpoint.step for checkpoint in kept] + [0]
        distances = [max(1, steps[0] - step) for step in steps]
        # For each older checkpoint: the factor between its neighbors' distances, once it is gone.
        ratio_if_dropped = {
            index: distances[index + 1] / distances[index - 1] for index in range(last, len(kept))
        }
        del kept[min(ratio_if_dropped, key=ratio_if_dropped.__getitem__)]
    return kept


def select_removable(
    newest_first: Sequence[str],
    keep_last: int,
    verified: Collection[str],
    in_use: Collection[str | None],
    damaged: Collection[str] = (),
) -> list[str]:
    """Return the URLs that are older than all checkpoints that must stay, oldest first.

    The ``keep_last`` newest must stay, and all down to the newest of those ``verified`` by reading
    them back. ``damaged`` ones do not count toward ``keep_last``. Those ``in_use`` are never
    returned.
    """
    valid = [url for url in newest_first if url not in damaged]
    verified_index = next((i for i, url in enumerate(valid) if url in verified), None)
    if verified_index is None:
        return []
    kept = valid[: max(KEEP_AT_LEAST, keep_last, verified_index + 1)]
    if len(kept) == len(valid):
        return []
    oldest_kept_index = newest_first.index(kept[-1])
    return [url for url in reversed(newest_first[oldest_kept_index + 1 :]) if url not in in_use]
