"""PURE: decides which old checkpoints to remove.

Always kept: the newest verified checkpoint and all newer ones, at least two undamaged ones, and those in use. Nothing is removed before
one is verified. If resumes have differed, the states from before the first and the newest of them stay too.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from workers.contract.agent_messages import CheckpointFound, Unfit
from workers.policy.group import Group

KEEP_AT_LEAST = 2


def to_prune(group: Group, newest: str, found: Sequence[CheckpointFound], kept_steps: Collection[int] = ()) -> tuple[str, ...]:
    """Return the URLs to remove after ``newest`` was verified. ``found``: all in storage, newest first."""
    damaged = group.damaged | {c.url for c in found if c.problem is not None and c.problem.why is Unfit.DAMAGED}
    restoring = None if group.training or group.restore is None else group.restore.url  # training ranks no longer need it
    finite = next((c.url for c in found if c.problem is None and c.finite), None)  # for a rollback
    in_use = {restoring, finite, *_find_kept(found, {*kept_steps, group.kept_step})}
    removed = to_remove([c.url for c in found if c.manifest], group.spec.checkpoint.keep_last, {newest}, in_use, damaged)
    # Older folders without a manifest are left from an interrupted write or removal.
    behind = next((index for index, c in enumerate(found) if c.url == newest), len(found))
    return (*removed, *(c.url for c in found[behind:] if not c.manifest and c.url not in in_use))


def _find_kept(newest_first: Sequence[CheckpointFound], steps: Collection[int | None]) -> list[str]:
    """Return at most two URLs. Of several checkpoints of one step, the oldest has the state from before the restart."""
    by_step = {c.step: c.url for c in newest_first if c.step in steps and c.manifest}
    urls = list(by_step.values())
    return urls[:1] + urls[-1:]


def to_remove(
    newest_first: Sequence[str], keep_last: int, verified: Collection[str], in_use: Collection[str | None], damaged: Collection[str] = ()
) -> list[str]:
    """Return the URLs to remove, oldest first. ``verified``: read back without errors; ``damaged``: do not count towards ``keep_last``."""
    sound = [url for url in newest_first if url not in damaged]
    proven = next((i for i, url in enumerate(sound) if url in verified), None)
    if proven is None:
        return []
    kept = sound[: max(KEEP_AT_LEAST, keep_last, proven + 1)]
    if len(kept) == len(sound):
        return []
    oldest_kept = newest_first.index(kept[-1])
    return [url for url in reversed(newest_first[oldest_kept + 1 :]) if url not in in_use]
