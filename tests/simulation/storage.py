"""The simulated storage of all jobs, which may be slow, full or away."""

from dataclasses import dataclass, field

from keepstep.snapshot.checkpoint_format import age_key
from tests.simulation.step_logs import StepLogs
from workers.contract.agent_messages import CatalogEntry
from workers.contract.messages import CheckpointRecord

AWAY = "storage is away"
SLOWEST_S = 1000.0  # 1 TB at 1 GB/s


@dataclass
class Storage:
    commits: dict[str, dict[str, CheckpointRecord]] = field(default_factory=dict)  # by job id and URL
    write_s: float = 0.0  # for one checkpoint; a change also applies to transfers that are under way. Infinite: no byte moves
    read_s: float = 0.0
    full: set[str] = field(default_factory=set)  # jobs that cannot write
    away_until: float = 0.0  # no node can use it
    logs: StepLogs = field(default_factory=StepLogs)
    nan_steps: dict[str, int] = field(default_factory=dict)  # by job: its newest states are NaN from this step on

    def found(self, job_id: str) -> tuple[CatalogEntry, ...]:
        """Newest first."""
        records = sorted(self.commits.get(job_id, {}).values(), key=lambda c: age_key(c.step, c.attempt, c.generation), reverse=True)
        return tuple(CatalogEntry(c.url, c.step, ruined=c.ruined, attempt=c.attempt, generation=c.generation) for c in records)

    def list_good(self, job_id: str) -> list[CatalogEntry]:
        """Newest first, without NaN."""
        return [c for c in self.found(job_id) if not c.ruined]

    def newest(self, job_id: str, before: tuple[int, int] | None = None) -> int:
        """Return the highest good step, if asked only of the generations ``before`` an (attempt, generation)."""
        return max((c.step for c in self.list_good(job_id) if before is None or (c.attempt, c.generation) < before), default=0)

    def newest_generation(self, job_id: str, attempt: int) -> int:
        """As ``generation_in_storage``, but only from checkpoints."""
        return max((c.generation for c in self.found(job_id) if c.attempt == attempt), default=-1)

    def list_records(self, url: str, *, expected: bool) -> dict[str, CheckpointRecord]:
        """As the Checkpoints port."""
        return self.commits.get(url.rpartition("/")[2], {})
