"""Finds the bottleneck of a job from the step times of its ranks."""

from keepstep.protocol.report import StepTimes
from orchestrator.jobs.model.entities import Attempt
from orchestrator.jobs.model.states import AttemptState
from orchestrator.jobs.rules.insights.bottleneck import BottleneckVerdict, find_bottleneck
from orchestrator.jobs.spec.job_spec import JobSpec
from workers.contract.messages import RankReport, RankState


def bottleneck_for(*times: StepTimes | None, framework: str = "pytorch") -> BottleneckVerdict:
    ranks = tuple(RankReport(n, n, "id", 0, 0, 1, RankState.RUNNING, node_name=f"gpu-{n}", recent_times=t) for n, t in enumerate(times))
    spec = JobSpec.model_validate({"name": "job", "framework": framework, "command": ("python", "train.py")})
    return find_bottleneck(Attempt("job", 1, AttemptState.ACTIVE, (), 1, 0, 1, 0.0, ranks=ranks), spec)
