"""What a study is given, and the spec of a trial. PURE."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from keepstep.common.formatting.units import format_quantity
from keepstep.studies.trial import Target, Trial

Spec = dict[str, Any]
HOUR = 3600.0
MAX_NAME = 200
RESTARTS = 3  # for the kill of a study, and for real failures
# Node hours per failure, from Kokolis et al., "Revisiting Reliability in Large-Scale ML Research
# Clusters", HPCA 2025.
PRIOR_NODE_HOURS = 24_000 / 6.5


@dataclass(frozen=True)
class Options:
    """The options of ``keepstep study``. ``tolerance`` is a share, such as 0.02.

    ``batch``: "fixed" or "grows". ``until``: the value of ``metric`` to reach.
    """

    steps: int = 100
    minutes: float = 30
    seed: int = 0
    repeats: int = 3
    metric: str = "loss"
    tolerance: float = 0.02
    nodes: Sequence[int] = ()
    batch: str | None = None
    until: float | None = None
    total_steps: int | None = None
    hours: Sequence[float] = ()
    wage: float | None = None

    @property
    def target(self) -> Target | None:
        return None if self.until is None else Target(self.metric, self.until)


class StudiedJob(NamedTuple):
    """A job's spec as the user has ``given`` it, and ``spec`` with the server's defaults."""

    given: Spec
    spec: Spec


class Reliability(NamedTuple):
    """The cluster's failures of the last 30 days, without drills and errors of scripts."""

    failures: int = 0
    node_hours: float = 0.0

    @property
    def node_hours_per_failure(self) -> float:
        """A gamma prior that is worth one failure gives a young cluster a published rate."""
        return (self.node_hours + PRIOR_NODE_HOURS) / (self.failures + 1)

    def seconds_between_failures(self, nodes: int) -> float:
        return HOUR * self.node_hours_per_failure / nodes

    @property
    def note(self) -> str:
        days = format_quantity(round(self.node_hours_per_failure / 24, 1), "day")
        return f"Assumes one failure per node every {days}."


@dataclass(frozen=True)
class Study:
    """One study. Only a comparison has several ``jobs``.

    ``run`` takes a trial's spec, and returns the trial once it has ended. An equal spec gives the
    same trial again.
    """

    name: str
    jobs: Sequence[StudiedJob]
    options: Options
    reliability: Reliability
    run: Callable[[Spec], Trial]

    @property
    def spec(self) -> Spec:
        return self.jobs[0].spec

    def plan_trial(self, suffix: str, job: StudiedJob | None = None, **trial: Any) -> Spec:
        """Return ``job``, by default the first, as a short run with the name NAME-``suffix``.

        ``trial``: more fields of the spec's section ``trial``. The run keeps its number of ranks,
        survives NaN, need not finish the job's work, and stays out of the job's storage.
        """
        given, spec = job or self.jobs[0]
        restart = spec["restart"]
        max_user_errors = restart["max_user_errors"]
        replaced = {
            "name": f"{self.name[: MAX_NAME - 1 - len(suffix)]}-{suffix}",
            "trial": {"steps": self.options.steps, "seed": self.options.seed, **trial},
            "max_cost": None,
            "rehearse": "pauses" in trial,  # the server kills a rank at the pause
            "success": {},
            "outputs": {},
            "checkpoint": {
                "every_steps": None,  # the project may have a default
                "every_seconds": None,
                "snapshot_every_steps": spec["checkpoint"]["snapshot_every_steps"],
            },
        }
        return change_sections(
            given | replaced,
            labels={"study": self.name},
            resources={"min_nodes": None, "spare_nodes": 0},
            restart={
                "stop_on_nan": False,
                "verification": "warn",
                "max_infrastructure": max(restart["max_infrastructure"], RESTARTS),
                "max_user_errors": 0 if max_user_errors == "auto" else max_user_errors,
            },
            timeouts={"run_hours": self.options.minutes / 60},
        )

    def count_total_steps(self, first_step: int) -> int | None:
        """Return the steps of the full run; None if neither the options nor the job give them."""
        remaining = (self.spec["success"]["steps"] or 0) - first_step
        return self.options.total_steps or (remaining if remaining > 0 else None)


def change_sections(spec: Spec, **sections: Mapping[str, Any]) -> Spec:
    """Return ``spec`` with new values for some fields of its sections."""
    return spec | {name: {**spec.get(name, {}), **fields} for name, fields in sections.items()}
