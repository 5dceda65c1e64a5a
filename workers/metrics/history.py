"""A job's metric history in storage.

    <job folder>/metrics/a<attempt>-g<generation>-s<first step>.segment

- Segments are ordered by these three numbers. Each replaces everything that earlier ones hold from
  its first step on. So repeated steps appear once, a rollback removes the abandoned steps, and a
  stale writer cannot change what a newer one wrote.
- Beyond MAX_SEGMENTS, the oldest are merged into buckets. The ``.merged`` file is named after the
  last of them, and hides all before it.
- These are rank 0's. The last rank has its own in ``metrics/last``.

A *span* is the range of steps that one segment contributes. A *bucket* is one point that stands for
2**level steps. Besides all its points, a segment stores a *summary* of them in few buckets.
"""

import contextlib
import logging
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from keepstep.protocol.status_page import MAX_STEP
from keepstep.run.metric_buffer import MAX_NAMES
from workers.metrics.segment import (
    MAX_POINTS,
    DamagedSegmentError,
    SegmentContents,
    SeriesArray,
    SeriesDownsampler,
    choose_level,
    decode_segment,
    encode_segment,
    slice_series,
    summarize_metrics,
)
from workers.storage.folders import RemoteFolder, StoredFile, open_folder

_log = logging.getLogger(__name__)
MAX_SEGMENTS = 200
MAX_ANSWER = 100_000  # points of all metrics together
_NAME = re.compile(r"a(\d{1,9})-g(\d{1,9})-s(\d{1,16})\.(segment|merged)")


@dataclass(frozen=True)
class _SegmentSpan:
    """The steps ``first`` to ``last`` that one segment contributes to the history.

    ``from_start``: the segment has no earlier steps than these.
    ``growing``: it is the newest segment, so it may still be rewritten.
    """

    file: StoredFile
    first: int
    last: int
    from_start: bool
    growing: bool


class _SegmentKey(NamedTuple):
    """What the name of a segment says. Segments are ordered by it."""

    attempt: int
    generation: int
    first_step: int
    is_merged: bool


class SegmentStore:
    """Writes, merges and reads the segments of a metric history.

    All methods raise the errors of storage, and may hang with it.

    Empty ``names`` select all metrics.
    """

    def __init__(self, storage_url: str, is_last_rank: bool = False) -> None:
        folder = open_folder(storage_url).child("metrics")
        self._folder = folder.child("last") if is_last_rank else folder

    def write(
        self, attempt: int, generation: int, first_step: int, metrics: Mapping[str, SeriesArray]
    ) -> None:
        """Create or replace a segment.

        An empty one only removes steps of earlier generations, so it is not needed without them.
        """
        if metrics or self._list_segments():
            self._folder.write(
                f"a{attempt}-g{generation}-s{first_step}.segment", [encode_segment(metrics)]
            )

    def compact(self) -> None:
        """Merge the oldest segments if there are too many.

        It is safe to interrupt this, and to run it on two nodes at once.
        """
        files = self._list_segments()
        if len(files) <= MAX_SEGMENTS:
            return
        kept_count = MAX_SEGMENTS * 9 // 10  # so that the next segment needs no merge again
        old_files = files[:-kept_count]
        old_spans = [span for span in _plan_spans(files, 0, MAX_STEP) if span.file in old_files]
        merged = self._downsample(old_spans, names=(), points=MAX_POINTS, total=MAX_POINTS)
        name = old_files[-1].name.replace(".segment", ".merged")
        self._folder.write(name, [encode_segment(merged)])
        for file in old_files:
            # If the last old file was a merged one, we have just overwritten it with the result.
            if file.name != name:
                self._folder.remove(file.name)

    def names(self) -> list[str]:
        """Return the names of all metrics, in order."""
        summaries = _read_with_retries(
            lambda: self._read_summaries(_plan_spans(self._list_segments(), 0, MAX_STEP))
        )
        return sorted({name for summary in summaries for name in summary.series})[:MAX_NAMES]

    def overview(
        self, names: Collection[str], first: int, last: int, points: int
    ) -> dict[str, SeriesArray]:
        """Return the steps ``first`` to ``last`` in at most ``points`` buckets per metric."""
        return _read_with_retries(
            lambda: self._downsample(
                _plan_spans(self._list_segments(), first, last), names, points, MAX_ANSWER
            )
        )

    def page(self, names: Collection[str], first: int) -> tuple[dict[str, SeriesArray], int | None]:
        """Return one segment's points from step ``first`` on, and the first step of the next page.

        That step is None after the last page.
        """

        def read() -> tuple[dict[str, SeriesArray], int | None]:
            spans = _plan_spans(self._list_segments(), first, MAX_STEP)
            metrics = self._downsample(spans[:1], names, MAX_POINTS, MAX_POINTS * MAX_NAMES)
            next_step = spans[1].first if len(spans) > 1 else None
            return metrics, next_step

        return _read_with_retries(read)

    def _list_segments(self) -> list[StoredFile]:
        segments = [file for file in self._folder.files() if _NAME.fullmatch(file.name)]
        return sorted(segments, key=_parse_name)

    def _downsample(
        self, spans: Sequence[_SegmentSpan], names: Collection[str], points: int, total: int
    ) -> dict[str, SeriesArray]:
        """Join the spans into series of at most ``points`` each, and ``total`` points together.

        We read only a segment's summary, unless its buckets are wider than those of the result.
        """
        summaries = self._read_summaries(spans)
        # First, the summaries show which metrics there are, and how wide their buckets must be.
        pieces = defaultdict[str, list[SeriesArray]](list)
        for summary in summaries:
            for name, series in summary.series.items():
                is_wanted = not names or name in names
                if is_wanted and (name in pieces or len(pieces) < MAX_NAMES):
                    pieces[name].append(series)
        points = min(points, total // max(1, len(pieces)))
        samplers = {
            name: SeriesDownsampler(points, choose_level(np.concatenate(pieces[name]), points))
            for name in sorted(pieces)
        }
        # Then each span adds its summary, or its full points if the summary is too coarse.
        for span, summary in zip(spans, summaries, strict=True):
            is_too_coarse = any(
                level > samplers[name].level
                for name, level in summary.levels.items()
                if name in samplers
            )
            metrics = _read_points(self._folder.url, span) if is_too_coarse else summary.series
            for name, series in metrics.items():
                if name in samplers:
                    samplers[name].add(series)
            del metrics  # free this segment's points before we read the next
        results = {name: sampler.result() for name, sampler in samplers.items()}
        return {name: series for name, series in results.items() if len(series)}

    def _read_summaries(self, spans: Sequence[_SegmentSpan]) -> list[SegmentContents]:
        """Return the summary of each span. From an object store, read several at once."""
        if not isinstance(self._folder, RemoteFolder):
            return [self._get_summary(span) for span in spans]
        with ThreadPoolExecutor(8) as pool:
            return list(pool.map(self._get_summary, spans))

    def _get_summary(self, span: _SegmentSpan) -> SegmentContents:
        if span.growing:
            return _read_summary(self._folder.url, span)
        return _read_cached_summary(self._folder.url, span)


class JobMetricReader:
    """Reads a job's metric history, like a ``SegmentStore``.

    Each curve comes from rank 0, or from the last rank if rank 0 lacks it.
    """

    def __init__(self, storage_url: str) -> None:
        self._first_rank = SegmentStore(storage_url)
        self._last_rank = SegmentStore(storage_url, is_last_rank=True)

    def names(self) -> list[str]:
        return sorted({*self._first_rank.names(), *self._last_rank.names()})[:MAX_NAMES]

    def overview(
        self, names: Collection[str], first: int, last: int, points: int
    ) -> dict[str, SeriesArray]:
        """Return the steps ``first`` to ``last`` in at most ``points`` buckets per metric."""
        metrics = self._first_rank.overview(names, first, last, points)
        may_lack_some = not names or len(metrics) < len(names)  # no names select all metrics
        if may_lack_some:
            other_names = self._list_only_of_last_rank(names)
            if other_names:
                metrics |= self._last_rank.overview(other_names, first, last, points)
        return dict(sorted(metrics.items()))

    def page(self, names: Collection[str], first: int) -> tuple[dict[str, SeriesArray], int | None]:
        """Return a page of points from step ``first`` on, and the next page's first step.

        That step is None after the last page.
        """
        pages = [self._first_rank.page(names, first)]
        other_names = self._list_only_of_last_rank(names)
        if other_names:
            pages.append(self._last_rank.page(other_names, first))
        # The pages of the two ranks may end at different steps, so we cut both at the earlier one.
        next_step = min((step for _, step in pages if step is not None), default=None)
        last = MAX_STEP if next_step is None else next_step - 1
        metrics: dict[str, SeriesArray] = {}
        for page_metrics, _ in pages:
            metrics |= _slice_metrics(page_metrics, first, last)
        return metrics, next_step

    def _list_only_of_last_rank(self, names: Collection[str]) -> set[str]:
        """Return those of the selected metrics that the last rank has, but rank 0 lacks."""
        of_last_rank = {name for name in self._last_rank.names() if not names or name in names}
        if not of_last_rank:
            return set()
        return of_last_rank.difference(self._first_rank.names())


def _parse_name(file: StoredFile) -> _SegmentKey:
    attempt, generation, step, kind = _NAME.findall(file.name)[0]
    return _SegmentKey(int(attempt), int(generation), int(step), is_merged=kind == "merged")


def _plan_spans(files: Sequence[StoredFile], first: int, last: int) -> list[_SegmentSpan]:
    """Return which segment provides which of the steps ``first`` to ``last``, oldest first."""
    spans = []
    # Merging keeps the number of files near MAX_SEGMENTS. This limit only bounds our work if the
    # job's own code has put files into the folder.
    newest_files = files[-5 * MAX_SEGMENTS :]
    # A segment replaces all earlier ones from its first step on, so we go backward.
    for file in reversed(newest_files):
        step, kind = file.name.rpartition("-s")[2].split(".")
        # A merged file holds the history from its beginning, whatever step its name has.
        segment_start = 0 if kind == "merged" else int(step)
        span_start = max(first, segment_start)
        if span_start <= last:
            from_start = first <= segment_start
            spans.append(
                _SegmentSpan(file, span_start, last, from_start, growing=file is files[-1])
            )
            last = segment_start - 1  # earlier segments provide only the steps before this one
    return spans[::-1]


def _read_summary(url: str, span: _SegmentSpan) -> SegmentContents:
    """Return the segment's stored summary. For only a part of the segment, compute one."""
    stored = _read_segment(url, span.file, summary=True)
    if span.from_start and stored.last_step <= span.last:
        return stored
    return summarize_metrics(_read_points(url, span))


# About 50 KB each; the key includes the file's size and inode.
_read_cached_summary = lru_cache(maxsize=5 * MAX_SEGMENTS)(_read_summary)


def _read_points(url: str, span: _SegmentSpan) -> dict[str, SeriesArray]:
    metrics = _read_segment(url, span.file, summary=False).series
    return _slice_metrics(metrics, span.first, span.last)


def _slice_metrics(
    metrics: Mapping[str, SeriesArray], first: int, last: int
) -> dict[str, SeriesArray]:
    """Return the steps ``first`` to ``last`` of each metric that has any of them."""
    sliced = {name: slice_series(series, first, last) for name, series in metrics.items()}
    return {name: series for name, series in sliced.items() if len(series)}


def _read_segment(url: str, file: StoredFile, *, summary: bool) -> SegmentContents:
    """Return a segment's summary, or all its points. A damaged segment counts as empty."""
    with open_folder(url).open(file.name) as opened:
        try:
            return decode_segment(opened.read, summary=summary)
        except DamagedSegmentError as error:
            _log.warning(
                "%s/%s is damaged, so the metric history leaves out its steps: %s",
                url,
                file.name,
                error,
            )
            return summarize_metrics({})


def _read_with_retries[T](read: Callable[[], T]) -> T:
    """Try up to three times, because the agent may replace or merge a segment while we read it."""
    for _ in range(2):
        with contextlib.suppress(OSError):
            return read()
    return read()
