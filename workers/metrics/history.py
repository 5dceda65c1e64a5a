"""A job's metric history in storage.

    <job folder>/metrics/a<attempt>-g<generation>-s<first step>.segment

- Segments are ordered by these three numbers. Each replaces everything that earlier ones hold from
  its first step on. So repeated steps appear once, a rollback removes the abandoned steps, and a
  stale writer cannot change what a newer one wrote.
- Beyond MAX_SEGMENTS, the oldest are merged into buckets. The ``.merged`` file is named after the
  last of them, and hides all before it.
- These are rank 0's. The last rank has its own in ``metrics/last``.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeVar

import numpy as np

from keepstep.protocol.status_page import MAX_STEP
from keepstep.rank.reporting.metric_buffer import MAX_NAMES
from workers.contract.messages import LastStep
from workers.metrics.segment import (
    MAX_POINTS,
    DamagedSegmentError,
    SegmentContents,
    decode_segment,
    encode_segment,
    summarize_metrics,
)
from workers.metrics.series import (
    STEP,
    TIME,
    SeriesArray,
    SeriesDownsampler,
    choose_level,
    slice_series,
)
from workers.storage.folders import RemoteFolder, StoredFile, open_folder

_log = logging.getLogger(__name__)
T = TypeVar("T")
MAX_SEGMENTS = 200
MAX_ANSWER = 100_000  # points of all metrics together
_NAME = re.compile(r"a(\d{1,9})-g(\d{1,9})-s(\d{1,16})\.(segment|merged)")


@dataclass(frozen=True)
class _SegmentSpan:
    """The steps to take from a segment.

    ``from_start``: the segment has no earlier ones. ``growing``: it may still be rewritten.
    """

    file: StoredFile
    first: int
    last: int
    from_start: bool
    growing: bool


class SegmentStore:
    """Writes, merges and reads the segments of a metric history.

    All methods raise the errors of storage, and may hang with it.

    Empty ``names`` select all metrics.

    ``before``: (attempt, generation). Read the history as it was when that generation began.
    """

    def __init__(
        self, storage_url: str, before: tuple[int, int] | None = None, is_last_rank: bool = False
    ) -> None:
        folder = open_folder(storage_url).child("metrics")
        self._folder = folder.child("last") if is_last_rank else folder
        self._before = before

    def write(
        self, attempt: int, generation: int, first_step: int, metrics: Mapping[str, SeriesArray]
    ) -> None:
        """Create or replace a segment.

        An empty one only removes steps of earlier generations, so it is not needed without them.
        """
        if metrics or self._files():
            self._folder.write(
                f"a{attempt}-g{generation}-s{first_step}.segment", [encode_segment(metrics)]
            )

    def compact(self) -> None:
        """Merge the oldest segments if there are too many.

        It is safe to interrupt this, and to run it on two nodes at once.
        """
        files = self._files()
        if len(files) <= MAX_SEGMENTS:
            return
        old = files[: -(MAX_SEGMENTS * 9 // 10)]
        merged = self._downsample(
            [span for span in _spans(files, 0, MAX_STEP) if span.file in old],
            (),
            MAX_POINTS,
            MAX_POINTS,
        )
        name = old[-1].name.replace(".segment", ".merged")
        self._folder.write(name, [encode_segment(merged)])
        for file in old:
            if file.name != name:
                self._folder.remove(file.name)

    def names(self) -> list[str]:
        """Return the names of all metrics, in order."""
        summaries = _read_with_retries(lambda: self._summaries(_spans(self._files(), 0, MAX_STEP)))
        return sorted({name for summary in summaries for name in summary.series})[:MAX_NAMES]

    def starts(self) -> dict[int, int]:
        """Return the first step of each generation that has a segment."""
        places = reversed([_place(file) for file in self._files()])
        return {generation: 1 if merged else step for _, generation, step, merged in places}

    def last_step(self) -> LastStep | None:
        """Return the newest point of the newest generation."""
        files = self._files()
        stored = _read(self._folder.url, files[-1], summary=False).series if files else {}
        if not stored:
            return None
        points = max(stored.values(), key=lambda series: series[-1, STEP])
        durations = np.diff(points[:, TIME]) / np.diff(points[:, STEP]).clip(1)
        seconds = float(np.median(durations)) if len(durations) else 0.0
        return LastStep(
            *_place(files[-1])[:2], int(points[-1, STEP]), float(points[-1, TIME]), seconds
        )

    def overview(
        self, names: Collection[str], first: int, last: int, points: int
    ) -> dict[str, SeriesArray]:
        """Return the steps ``first`` to ``last`` in at most ``points`` buckets per metric."""
        return _read_with_retries(
            lambda: self._downsample(_spans(self._files(), first, last), names, points, MAX_ANSWER)
        )

    def page(self, names: Collection[str], first: int) -> tuple[dict[str, SeriesArray], int | None]:
        """Return one segment's points from step ``first`` on, and the first step of the next page,
        if there is one.
        """

        def read() -> tuple[dict[str, SeriesArray], int | None]:
            spans = _spans(self._files(), first, MAX_STEP)
            return self._downsample(spans[:1], names, MAX_POINTS, MAX_POINTS * MAX_NAMES), spans[
                1
            ].first if spans[1:] else None

        return _read_with_retries(read)

    def _files(self) -> list[StoredFile]:
        """Return the segments in order."""
        found = sorted(
            (file for file in self._folder.files() if _NAME.fullmatch(file.name)), key=_place
        )
        return (
            found
            if self._before is None
            else [file for file in found if _place(file)[:2] < self._before]
        )

    def _downsample(
        self, spans: Sequence[_SegmentSpan], names: Collection[str], points: int, total: int
    ) -> dict[str, SeriesArray]:
        """Use each segment's summary, unless its buckets are wider than those of the result."""
        summaries = self._summaries(spans)
        pieces = defaultdict[str, list[SeriesArray]](list)
        for summary in summaries:
            for name, series in summary.series.items():
                if (not names or name in names) and (name in pieces or len(pieces) < MAX_NAMES):
                    pieces[name].append(series)
        points = min(points, total // max(1, len(pieces)))
        samplers = {
            name: SeriesDownsampler(points, choose_level(np.concatenate(pieces[name]), points))
            for name in sorted(pieces)
        }
        for span, summary in zip(spans, summaries, strict=True):
            too_coarse = any(
                level > samplers[name].level
                for name, level in summary.levels.items()
                if name in samplers
            )
            for name, series in (
                _points(self._folder.url, span) if too_coarse else summary.series
            ).items():
                if name in samplers:
                    samplers[name].add(series)
        return {
            name: series for name, sampler in samplers.items() if len(series := sampler.result())
        }

    def _summaries(self, spans: Sequence[_SegmentSpan]) -> list[SegmentContents]:
        with ThreadPoolExecutor(8) as pool:
            return list(
                pool.map(self._summary, spans)
                if isinstance(self._folder, RemoteFolder)
                else map(self._summary, spans)
            )

    def _summary(self, span: _SegmentSpan) -> SegmentContents:
        return (_summary if span.growing else _cached_summary)(self._folder.url, span)


class JobMetricReader:
    """Reads a job's metric history, like a ``SegmentStore``.

    Each curve comes from rank 0, or from the last rank if rank 0 lacks it.
    """

    def __init__(self, storage_url: str) -> None:
        self._first = SegmentStore(storage_url)
        self._last = SegmentStore(storage_url, is_last_rank=True)

    def names(self) -> list[str]:
        return sorted({*self._first.names(), *self._last.names()})[:MAX_NAMES]

    def overview(
        self, names: Collection[str], first: int, last: int, points: int
    ) -> dict[str, SeriesArray]:
        found = self._first.overview(names, first, last, points)
        if (not names or len(found) < len(names)) and (others := self._list_others(names)):
            found |= self._last.overview(others, first, last, points)
        return dict(sorted(found.items()))

    def page(self, names: Collection[str], first: int) -> tuple[dict[str, SeriesArray], int | None]:
        pages = [self._first.page(names, first)]
        others = self._list_others(names)
        if others:
            pages.append(self._last.page(others, first))
        following = min((step for _, step in pages if step is not None), default=None)
        last = MAX_STEP if following is None else following - 1
        return {
            name: part
            for found, _ in pages
            for name, series in found.items()
            if len(part := slice_series(series, first, last))
        }, following

    def _list_others(self, names: Collection[str]) -> set[str]:
        others = {name for name in self._last.names() if not names or name in names}
        return others and others.difference(self._first.names())


def _place(file: StoredFile) -> tuple[int, int, int, bool]:
    """Return a segment's attempt, generation and first step, and whether it is merged."""
    attempt, generation, step, kind = _NAME.findall(file.name)[0]
    return int(attempt), int(generation), int(step), kind == "merged"


def _spans(files: Sequence[StoredFile], first: int, last: int) -> list[_SegmentSpan]:
    """Return which segment provides which of the steps ``first`` to ``last``, oldest first."""
    spans = []
    # Only a job that fills the folder itself has more.
    for file in reversed(files[-5 * MAX_SEGMENTS :]):
        step, kind = file.name.rpartition("-s")[2].split(".")
        start = 0 if kind == "merged" else int(step)
        if max(first, start) <= last:
            spans.append(
                _SegmentSpan(file, max(first, start), last, first <= start, file is files[-1])
            )
            last = start - 1
    return spans[::-1]


def _summary(url: str, span: _SegmentSpan) -> SegmentContents:
    stored = _read(url, span.file, summary=True)
    return (
        stored
        if span.from_start and stored.last_step <= span.last
        else summarize_metrics(_points(url, span))
    )


# About 50 KB each; the key includes the file's size and inode.
_cached_summary = lru_cache(maxsize=5 * MAX_SEGMENTS)(_summary)


def _points(url: str, span: _SegmentSpan) -> dict[str, SeriesArray]:
    stored = _read(url, span.file, summary=False).series
    return {
        name: part
        for name, series in stored.items()
        if len(part := slice_series(series, span.first, span.last))
    }


def _read(url: str, file: StoredFile, *, summary: bool) -> SegmentContents:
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


def _read_with_retries(read: Callable[[], T]) -> T:
    """Try up to three times, because the agent may replace or merge a segment while we read it."""
    for _ in range(2):
        with contextlib.suppress(OSError):
            return read()
    return read()
