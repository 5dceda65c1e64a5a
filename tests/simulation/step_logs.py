"""What the scripts themselves would log: the truth about lost steps. It also serves as their metric history."""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise

from workers.contract.group_spec import GroupSpec
from workers.contract.messages import LastStep
from workers.policy.diagnosis.incidents import needs_last_step
from workers.policy.model.group import CoordinatorState, Group


class StepLogs:
    """Both mappings are by job, and then by (attempt, generation)."""

    def __init__(self) -> None:
        self._first: dict[str, dict[tuple[int, int], int]] = defaultdict(dict)
        self._last: dict[str, dict[tuple[int, int], LastStep]] = defaultdict(dict)

    def launch(self, group: Group) -> None:
        if group.stage is CoordinatorState.LAUNCHING and group.restore is not None:
            self._first[group.spec.job_id][group.spec.attempt, group.generation.number] = group.restore.reached_step

    def add(self, spec: GroupSpec, generation: int, step: int, now: float) -> None:
        self._last[spec.job_id][spec.attempt, generation] = LastStep(spec.attempt, generation, step, now, 0.5)

    def last_step(self, group: Group) -> LastStep | None:
        earlier = [last for key, last in self._last[group.spec.job_id].items() if key < (group.spec.attempt, group.generation.number)]
        return earlier[-1] if earlier and needs_last_step(group) else None

    def lost_steps(self, job_id: str) -> int:
        first = self._first[job_id]
        reached = first | {key: last.step for key, last in self._last[job_id].items()}
        return sum(max(0, reached[key] - first[following]) for key, following in pairwise(first))
