"""The job spec of a trial: a short run of a job, for a study. PURE."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

RESTARTS = 3  # for the kill of a study, and for real failures


def trial_spec(spec: Mapping[str, Any], variant: str, **trial: Any) -> dict[str, Any]:
    """Return a valid job ``spec`` with the section ``trial``, under the name NAME-``variant``.

    The trial keeps its number of ranks, survives NaN, need not finish the job's work, and stays out of the job's storage."""
    restart = spec.get("restart", {})
    return {
        **spec,
        "name": f"{spec['name'][: 199 - len(variant)]}-{variant}",
        "trial": trial,
        "resources": {**spec.get("resources", {}), "min_nodes": None, "spare_nodes": 0},
        "checkpoint": {"every_steps": None, "snapshot_every_steps": 1 if trial.get("fingerprints") else "auto"},
        "restart": {**restart, "stop_on_nan": False, "max_infrastructure": max(restart.get("max_infrastructure", 0), RESTARTS)},
        "success": {},
        "outputs": {},
    }
