"""PURE: decides which old checkpoints to remove.

Always kept: the newest verified checkpoint and all newer ones, at least two undamaged ones, and
those in use. Nothing is removed before one is verified. If resumes have differed, the states from
before the first and the newest of them stay too. So do a few older checkpoints at growing
distances, and the last good ones before alarms.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from workers.contract.agent_messages import CatalogEntry, RestoreRejection
from workers.policy.model.group import Group

KEEP_AT_LEAST = 2
OLDER = (4, 1, 0)  # checkpoints beside ``keep_last``, by how often storage was full
FULL_S = 6 * 3600.0  # for this long after the last time


def count_older(group: Group, now: float) -> int:
    """Return how many older checkpoints storage can afford."""
    recently_full = [at for at in group.checkpointing.full_at if now - at < FULL_S]
    return OLDER[len(recently_full)]


def plan_pruning(
    group: Group,
    newest: str,
    found: Sequence[CatalogEntry],
    kept_steps: Collection[int] = (),
    older: int = OLDER[0],
) -> tuple[str, ...]:
    """Return the URLs to remove after ``newest`` was verified.

    ``found``: all in storage, newest first.
    """
    abandoned = [c.url for c in found if group.has_abandoned(c)]
    if newest in abandoned:
        return ()
    found = [c for c in found if not group.has_abandoned(c)]
    damaged = group.stored.damaged | {
        c.url for c in found if c.problem is not None and c.problem.why is RestoreRejection.DAMAGED
    }
    # Once the ranks train, they no longer need the restored checkpoint.
    restoring = None if group.generation.training or group.restore is None else group.restore.url
    valid = [c for c in found if c.manifest and c.url not in damaged]
    ways_back = _find_ways_back(group, valid, older)
    in_use = {restoring, *ways_back, *_find_kept(found, {*kept_steps, group.stored.kept_step})}
    removed = select_removable(
        [c.url for c in found if c.manifest],
        group.spec.checkpoint.keep_last,
        verified={newest},
        in_use=in_use,
        damaged=damaged,
    )
    # Older folders without a manifest are left from an interrupted write or removal.
    newest_index = next((index for index, c in enumerate(found) if c.url == newest), len(found))
    leftovers = [c.url for c in found[newest_index:] if not c.manifest and c.url not in in_use]
    return (*abandoned, *removed, *leftovers)


def _find_ways_back(group: Group, valid: Sequence[CatalogEntry], older: int) -> set[str]:
    """Return the URLs that a rollback or the user may need.

    If all are ruined, they hold NaN on purpose.
    """
    good = [c for c in valid if not c.ruined] or valid
    last = max(KEEP_AT_LEAST, group.spec.checkpoint.keep_last)
    kept = thin_checkpoints(good, last, older)
    kept += [c for c in good if c.finite and c.problem is None][:1]
    for step in group.protection.good_steps:
        kept += [c for c in good if c.step <= step][:1]
        # Its NaN may have nothing to do with the alarm.
        kept += [c for c in valid if c.step <= step][:1]
    return {c.url for c in kept}


def thin_checkpoints(
    newest_first: Sequence[CatalogEntry], last: int, older: int
) -> list[CatalogEntry]:
    """Return the ``last`` newest checkpoints and ``older`` more.

    Their distances from the newest grow by similar factors. It drops the one whose neighbors are
    closest, so each has time to grow old. Step 0 counts as the oldest neighbor.
    """
    kept = list(newest_first)
    while len(kept) > last + older:
        steps = [checkpoint.step for checkpoint in kept] + [0]
        distances = [max(1, steps[0] - step) for step in steps]
        gaps = {
            index: distances[index + 1] / distances[index - 1] for index in range(last, len(kept))
        }
        del kept[min(gaps, key=gaps.__getitem__)]
    return kept


def _find_kept(newest_first: Sequence[CatalogEntry], steps: Collection[int | None]) -> list[str]:
    """Return the URLs of the newest and the oldest checkpoint among ``steps``.

    Of several checkpoints of one step, the oldest has the state from before the restart.
    """
    by_step = {c.step: c.url for c in newest_first if c.step in steps and c.manifest}
    urls = list(by_step.values())
    return urls[:1] + urls[-1:]


def select_removable(
    newest_first: Sequence[str],
    keep_last: int,
    verified: Collection[str],
    in_use: Collection[str | None],
    damaged: Collection[str] = (),
) -> list[str]:
    """Return the URLs to remove, oldest first.

    ``verified``: read back without errors; ``damaged``: do not count towards ``keep_last``.
    """
    valid = [url for url in newest_first if url not in damaged]
    verified_index = next((i for i, url in enumerate(valid) if url in verified), None)
    if verified_index is None:
        return []
    kept = valid[: max(KEEP_AT_LEAST, keep_last, verified_index + 1)]
    if len(kept) == len(valid):
        return []
    oldest_kept = newest_first.index(kept[-1])
    return [url for url in reversed(newest_first[oldest_kept + 1 :]) if url not in in_use]
