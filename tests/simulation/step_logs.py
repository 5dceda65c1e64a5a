"""What the scripts themselves would log: where they started, and the steps that they really made."""

from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise

from keepstep.protocol.report import Source
from workers.contract.agent_messages import RestoreOrder
from workers.contract.group_spec import GroupSpec


@dataclass
class Start:
    """One start of a job's ranks."""

    nodes: list[str]
    source: Source
    step: int  # of the state that survived; a step that is repeated only to verify the resume is not lost
    last: int = 0  # its newest step

    @property
    def reached(self) -> int:
        return max(self.step, self.last)


class StepLogs:
    def __init__(self) -> None:
        self._starts: dict[str, dict[tuple[int, int], Start]] = defaultdict(dict)  # by job, and by (attempt, generation)

    def launch(self, spec: GroupSpec, generation: int, restore: RestoreOrder) -> None:
        start = Start([place.node_id for place in spec.nodes], restore.source, restore.step)
        self._starts[spec.job_id].setdefault((spec.attempt, generation), start)

    def add(self, spec: GroupSpec, generation: int, step: int) -> None:
        self._starts[spec.job_id][spec.attempt, generation].last = step

    def starts(self, job_id: str) -> list[Start]:
        return list(self._starts[job_id].values())

    def best_step(self, job_id: str) -> int:
        return max((start.reached for start in self.starts(job_id)), default=0)

    def lost_steps(self, job_id: str) -> int:
        return sum(max(0, start.reached - following.step) for start, following in pairwise(self.starts(job_id)))
