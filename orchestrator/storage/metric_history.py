"""Reads a job's metrics for the API. They are in the job's folder, so this needs no cluster."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import numpy as np

from keepstep.protocol.status_page import MAX_STEP
from keepstep.schemas import MetricPoint
from orchestrator.errors import Unavailable
from workers.metrics.history import JobMetricReader
from workers.metrics.segment import COUNT, MEAN, STEP, TIME, SeriesArray

CurvesByName = dict[str, list[MetricPoint]]
POINTS = 500  # per metric, by default


class MetricHistory:
    """Reads a job's metrics from storage. Empty ``names`` select all metrics.

    Methods raise Unavailable if storage fails, and hang if it hangs.
    """

    def __init__(self, storage_url: str) -> None:
        self._url = storage_url

    def names(self) -> list[str]:
        with self._open_reader() as history:
            return history.names()

    def curves(
        self,
        names: Collection[str] = (),
        from_step: int = 0,
        to_step: int = MAX_STEP,
        points: int = POINTS,
    ) -> CurvesByName:
        """Return at most ``points`` per metric, ordered by name."""
        with self._open_reader() as history:
            series_by_name = history.overview(names, from_step, to_step, points)
        return {name: _convert_to_points(series) for name, series in series_by_name.items()}

    def values(self, names: Collection[str], from_step: int) -> tuple[CurvesByName, int | None]:
        """Return a page of all stored points, and the first step of the next page or None."""
        with self._open_reader() as history:
            series_by_name, next_step = history.page(names, from_step)
        return {
            name: _convert_to_points(series) for name, series in series_by_name.items()
        }, next_step

    @contextmanager
    def _open_reader(self) -> Iterator[JobMetricReader]:
        try:
            yield JobMetricReader(self._url)
        except Exception as error:  # storage libraries raise many types
            raise Unavailable(f"storage: cannot read the job's metrics: {error}") from error


def _convert_to_points(series: SeriesArray) -> list[MetricPoint]:
    """Return the rows of a series as the API's points: step, ISO time, and the values.

    Values that are not finite become None.
    """
    times = np.datetime_as_string(
        np.rint(series[:, TIME] * 1000).astype("datetime64[ms]"), timezone="UTC"
    )
    # Take the columns of values, from the mean on, at the precision in which they were stored.
    stored = series[:, MEAN:COUNT].T.astype(np.float32)
    # Through text, so that 0.1 does not become 0.10000000149. That is slow, and the point of a
    # single step has the same value three times.
    distinct, places = np.unique(stored.view(np.uint32), return_inverse=True)
    values = distinct.view(np.float32).astype(bytes).astype(float).astype(object)[places]
    values[~np.isfinite(stored)] = None
    return list(
        zip(series[:, STEP].astype(int).tolist(), times.tolist(), *values.tolist(), strict=True)
    )
