"""Says which job holds which GPU, which GPUs stay idle, and which samples of their use are kept.

PURE. Invariant: only a measurement makes a GPU idle. One without a reading, or whose job is in
doubt, is not.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from keepstep.common.formatting import format_quantity
from keepstep.protocol.reasons import EventReason
from orchestrator.jobs.model.entities import Attempt, ClusterView, IdleGpus, JobEvent
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.insights.bottleneck import USE_ALL_GPUS
from orchestrator.nodes.model.node import Node
from workers.contract.health import GpuUsage, Usage

IDLE_PERCENT = 1.0  # drivers report whole percents
IDLE_AFTER_S = 180.0
NAMED_GPUS = 4  # in a warning
SAMPLE_S = 15.0
SLOTS_PER_LEVEL = 24
MAX_SAMPLED_GPUS = 64  # a sample of more has one reading for each node
TOP_LEVEL = 16  # reaches back 273 days


class HeldGpu(NamedTuple):
    job_id: str
    node_id: str
    number: int


class GpuReading(NamedTuple):
    """One GPU's use and memory in percent, and its temperature in °C. None: not reported.

    Without a ``number``, it has the lowest use and the highest other values of the node's GPUs.
    """

    node: str
    number: int | None
    use: int | None
    memory: int | None
    temperature: int | None


@dataclass(frozen=True)
class GpuSample:
    """The GPUs of a job or node at the Unix time ``at``."""

    at: float
    gpus: tuple[GpuReading, ...] = ()


def assign_jobs(usage: Mapping[str, Usage], cluster: ClusterView) -> dict[str, Usage]:
    """Return ``usage``, which is by node id, with the job of each GPU on which ranks run."""
    nodes = {node.id: node for node in cluster.nodes or ()}
    job_by_gpu: dict[tuple[str, int], str] = {}  # by node id and GPU number
    for attempt in cluster.attempts.values():
        if attempt.state is not AttemptState.ACTIVE or not attempt.gpus_per_node:
            continue
        held_ids = {place.node_id for place in attempt.nodes}
        for rank in attempt.ranks:
            if rank.local_rank != 0:  # the first rank of a node names all the job's GPUs there
                continue
            node_id = rank.node_id
            # Skip a node that the attempt no longer holds, that has no sample, or that is not in
            # the cluster.
            if node_id in held_ids and node_id in usage and node_id in nodes:
                gpus = _select_gpus(
                    usage[node_id].gpus, nodes[node_id], attempt.gpus_per_node, rank.node_gpus
                )
                job_by_gpu |= {(node_id, gpu.index): attempt.job_id for gpu in gpus}
    assigned = {}
    for node_id, sample in usage.items():
        gpus = [replace(gpu, job_id=job_by_gpu.get((node_id, gpu.index))) for gpu in sample.gpus]
        assigned[node_id] = replace(sample, gpus=tuple(gpus))
    return assigned


def _select_gpus(
    measured: Sequence[GpuUsage], node: Node, count: int, names: Sequence[str]
) -> Sequence[GpuUsage]:
    """Return those of a node's ``measured`` GPUs that belong to a job with ``count`` GPUs there.

    ``names``: the job's GPUs as numbers, UUIDs or the starts of UUIDs.
    """
    if count == node.gpus == len(measured):  # the job has them all
        return measured
    uuids = tuple(name for name in names if name.startswith("GPU-"))
    # Numbers are unreliable if a GPU has disappeared, because the driver may renumber the others.
    numbers = names if len(measured) >= node.gpus else ()
    # ``startswith`` with a tuple is true for any of its prefixes, and false for an empty one.
    named = [
        gpu for gpu in measured if str(gpu.index) in numbers or (gpu.uuid or "").startswith(uuids)
    ]
    return named[:count]


def track_unused_gpus(
    since: Mapping[HeldGpu, float], usage: Mapping[str, Usage], cluster: ClusterView, now: float
) -> dict[HeldGpu, float]:
    """Return since when each unused GPU of a running job has been unused.

    ``since``: the last result. ``usage``: from ``assign_jobs``.
    """
    running = {job.id for job in cluster.jobs if job.state is JobState.RUNNING}
    unused = (
        HeldGpu(gpu.job_id, node_id, gpu.index)
        for node_id, sample in usage.items()
        for gpu in sample.gpus
        if gpu.job_id in running
        and gpu.busy_percent is not None
        and gpu.busy_percent < IDLE_PERCENT
    )
    return {gpu: since.get(gpu, now) for gpu in unused}


def find_idle_gpus(since: Mapping[HeldGpu, float], now: float) -> dict[str, IdleGpus]:
    """Return the GPUs that have been unused for ``IDLE_AFTER_S``, by job id and node id.

    ``since``: from ``track_unused_gpus``.
    """
    idle: dict[str, IdleGpus] = {}
    for gpu, at in since.items():
        if now - at >= IDLE_AFTER_S:
            idle.setdefault(gpu.job_id, {}).setdefault(gpu.node_id, []).append(gpu.number)
    return idle


def warn_of_idle_gpus(attempt: Attempt, idle: IdleGpus, now: float) -> JobEvent:
    """Return the event that tells the user which of the job's GPUs are ``idle``."""
    names = [
        f"GPU {number} of {place.label}"
        for place in attempt.nodes
        for number in idle.get(place.node_id, ())
    ]
    listed = ", ".join(names[:NAMED_GPUS])
    if len(names) > NAMED_GPUS:
        listed += " and others"
    text = (
        f"the job paid for {format_quantity(len(names), 'GPU')} that did no work for "
        f"{IDLE_AFTER_S / 60:g} min: {listed}. {USE_ALL_GPUS}"
    )
    return JobEvent(
        attempt.job_id,
        now,
        str(EventReason.MISCONFIGURED),
        text.removesuffix("."),
        attempt=attempt.number,
    )


def sample_gpus(gpus_by_node: Mapping[str, Sequence[GpuUsage]], at: float) -> GpuSample:
    if sum(map(len, gpus_by_node.values())) > MAX_SAMPLED_GPUS:
        readings = [_read_gpus(node, None, gpus) for node, gpus in gpus_by_node.items()]
    else:
        readings = [
            _read_gpus(node, gpu.index, [gpu])
            for node, gpus in gpus_by_node.items()
            for gpu in gpus
        ]
    return GpuSample(at, tuple(readings))


def _read_gpus(node: str, number: int | None, gpus: Sequence[GpuUsage]) -> GpuReading:
    return GpuReading(
        node,
        number,
        min(_keep_plausible((gpu.busy_percent for gpu in gpus), 100), default=None),
        max(_keep_plausible((gpu.memory_percent for gpu in gpus), 100), default=None),
        max(_keep_plausible((gpu.temperature_c for gpu in gpus), 200), default=None),
    )


def _keep_plausible(values: Iterable[float | None], limit: int) -> list[int]:
    return [round(value) for value in values if value is not None and 0 <= value <= limit]


def history_slot(at: float) -> int:
    """Return the slot that the sample of a Unix time overwrites.

    So a history stays bounded without being read or pruned. This is the Tower of Hanoi rotation of
    backups: every second sample goes to a ring of level 0, every fourth to one of level 1, and so
    on. Samples of age A are then at most A / SLOTS_PER_LEVEL apart.
    """
    tick = int(at // SAMPLE_S)
    level = 0
    while level < TOP_LEVEL and tick % 2 == 0:
        tick //= 2
        level += 1
    # Below the top level, only odd ticks remain, so halving them numbers the level's samples.
    turn = tick if level == TOP_LEVEL else tick // 2
    return level * SLOTS_PER_LEVEL + turn % SLOTS_PER_LEVEL


def is_gap(earlier: float, later: float, newest: float) -> bool:
    """Return whether two neighbors in a history are further apart than its rotation explains.

    All are Unix times.
    """
    expected_spacing_s = max(SAMPLE_S, (newest - earlier) / SLOTS_PER_LEVEL)  # see ``history_slot``
    return later - earlier > 3 * expected_spacing_s
