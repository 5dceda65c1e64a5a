"""Turns the samples of ``comparisons.py`` into its tables."""

from collections.abc import Iterator, Mapping
from statistics import median
from typing import NamedTuple

Samples = dict[str, list[float]]  # of one part, by name
Results = Mapping[str, Samples]  # by part

STACKS = {"trl": "TRL", "trainer_fsdp": "Trainer with FSDP", "lightning_fsdp": "Lightning", "deepspeed": "DeepSpeed"}
GPU_STACK = "deepspeed"  # its own start is the shortest, so it shows KeepStep's share best
HEADER = "| | KeepStep | compared to | result | goal |\n|---|---|---|---|---|"
PHASES = ("detect", "stop", "launch", "load", "restore", "first_step")


class Comparison(NamedTuple):
    """Two samples of a part. ``goal``: the least speedup if ``is_speedup``, and otherwise the largest ratio of ours to the reference."""

    title: str
    part: str
    ours: str
    reference: str
    reference_name: str
    unit: str = "s"
    goal: float | None = None
    is_speedup: bool = True


def _list_comparisons() -> Iterator[Comparison]:
    for part, name in STACKS.items():
        yield Comparison(f"{name}: lost node", part, "node", "own_checkpoints", "its own checkpoints", goal=4)
    yield Comparison(f"{STACKS[GPU_STACK]}: GPU fault", GPU_STACK, "gpu", "node", "a lost node", goal=1, is_speedup=False)
    yield Comparison("small model: killed rank", "small", "keepstep_rank", "torchrun_rank", "torchrun", goal=20)
    yield Comparison("small model: first step", "small", "keepstep_start", "torchrun_start", "torchrun", goal=1.5, is_speedup=False)
    for part, name in STACKS.items():
        title = f"{name}: lost node, once it is noticed"
        yield Comparison(title, part, "node_after_notice", "rank", "a killed rank", goal=1.5, is_speedup=False)
    for part, name in (("two_ranks", "two ranks"), ("one_rank", "one rank")):
        yield Comparison(f"undisturbed steps, {name}", part, "keepstep", "bare", "a bare run", "ms", 1.015, is_speedup=False)
    yield Comparison("three idle nodes", "idle", "keepstep", "ray", "bare Ray", "% of a core", 1.5, is_speedup=False)


COMPARISONS = tuple(_list_comparisons())


def format_table(results: Results) -> str:
    """Return Markdown with the rows of all parts that have samples. A goal that was missed is bold."""
    rows = [_format_comparison(one, results[one.part]) for one in COMPARISONS if one.part in results]
    return "\n".join([HEADER, *(f"| {' | '.join(cells)} |" for cells in rows)])


def format_phases(results: Results) -> str:
    """Return Markdown with the median seconds of each phase of KeepStep's recoveries."""
    lines = [f"| | killed | {' | '.join(PHASES)} |", "|---" * (len(PHASES) + 2) + "|"]
    for part, name in STACKS.items():
        for fault in ("rank", "node") if part in results else ():
            cells = [f"{median(results[part][f'{fault}_{phase}']):.2f}" for phase in PHASES]
            lines.append(f"| {name} | a {fault} | {' | '.join(cells)} |")
    return "\n".join(lines)


def _format_comparison(comparison: Comparison, samples: Samples) -> list[str]:
    ours, reference = samples[comparison.ours], samples[comparison.reference]
    ratio, goal = median(ours) / median(reference), comparison.goal
    if comparison.is_speedup:
        result, is_met = f"{1 / ratio:.1f} times faster", goal is None or 1 / ratio >= goal
    else:
        result, is_met = f"{ratio:.{3 if abs(ratio - 1) < 0.1 else 2}f} times", goal is None or ratio <= goal
    compared = f"{comparison.reference_name}: {_format_samples(reference, comparison.unit)}"
    return [comparison.title, _format_samples(ours, comparison.unit), compared, result, _format_goal(goal, is_met)]


def _format_samples(values: list[float], unit: str) -> str:
    middle = median(values)
    digits = 2 if middle < 1 else 1
    extremes = f" ({min(values):.{digits}f} to {max(values):.{digits}f})" if len(values) > 1 else ""
    return f"{middle:.{digits}f} {unit}{extremes}"


def _format_goal(goal: float | None, is_met: bool) -> str:
    if goal is None:
        return ""
    return f"{goal:g}: met" if is_met else f"{goal:g}: **missed**"
