"""Counts how many batches a prefetcher in the training thread holds at the end of a step: its
depth.

PURE. A prefetcher fills up in the first step, so that step fetches more batches than the later
ones. The surplus is the depth. If the later steps differ from each other, we cannot tell it.
"""

from __future__ import annotations

from collections.abc import Sequence

COMPARED_STEPS = 8  # after which the answer is final


def count_depth(counts: Sequence[int]) -> int | None:
    """Return the depth, given the batches that each step has fetched.

    Return None if these do not show it.
    """
    first, *later = counts
    # The first step has fetched no more than it needs, so nothing was filled up.
    if first == 1 or (later and first <= min(later)):
        return 0
    # The later steps all fetch the same number, so the first step's surplus is prefetched.
    if len(later) > 1 and min(later) == max(later) > 0:
        return first - later[0]
    return None


class PrefetchDepth:
    """How many batches of one source a prefetcher holds at the end of a step.

    ``stated`` comes from the script, and ``restored`` from before a restart.
    """

    def __init__(self) -> None:
        self.stated: int | None = None
        self.restored: int | None = None
        self.counted: int | None = None
        # How many batches each of the first steps has fetched.
        self.first_fetch_counts: list[int] = []
        self.batches_per_step: set[int] = set()  # the numbers of batches that steps have used
        self.is_counting = True

    @property
    def value(self) -> int | None:
        """The depth in batches, or None if it is not known."""
        if self.stated is not None:
            return self.stated
        return self.counted if self.restored is None else self.restored

    @property
    def is_contradicted(self) -> bool:
        """Whether the steps no longer fit the depth.

        For example, the first step may have fetched more only because it skipped a batch. We always
        trust a depth that the script has stated.
        """
        if self.stated is not None:
            return False
        has_uneven_steps = len(self.batches_per_step) > 1
        # If steps differ in size, the first step's surplus does not prove a prefetcher.
        if self.value and has_uneven_steps:
            return True
        # Counting has finished with another result than the restored one.
        return not self.is_counting and self.counted not in (None, self.value)

    def add_step(self, count: int) -> None:
        """Record how many batches a step has fetched, and update the counted depth.

        Don't call it for a step in which a prefetcher runs empty or fills up again.
        """
        # Skip the first step here, because its count includes the batches that fill the prefetcher.
        if self.first_fetch_counts:
            self.batches_per_step.add(count)
        if not self.is_counting:
            return
        self.first_fetch_counts.append(count)
        self.counted = count_depth(self.first_fetch_counts)
        if (
            self.counted is None
            and len(self.first_fetch_counts) > 1
            and count_depth(self.first_fetch_counts[:-1]) == 0
        ):
            # The depth was 0 until this step, whose count does not fit. Keep 0 for now: only the
            # next step shows whether this one was the short end of an epoch.
            self.counted = 0
        # Stop counting after ``COMPARED_STEPS`` later steps. Stop at once if the first step has
        # fetched at most one batch, because then it cannot have filled a prefetcher.
        self.is_counting = (
            self.first_fetch_counts[0] > 1 and len(self.first_fetch_counts) <= COMPARED_STEPS
        )

    def drop_short_step(self) -> None:
        """Forget the last step's count if it is below the first step's.

        Call it if the last step has turned out to end an epoch. Its count may then be low only
        because the data ran out, and would make the first step look as if it had prefetched. If
        counting is over, or has already found a depth above 0, nothing changes.
        """
        if (
            self.is_counting
            and not self.counted
            and self.first_fetch_counts[-1] < self.first_fetch_counts[0]
        ):
            self.first_fetch_counts.pop()
