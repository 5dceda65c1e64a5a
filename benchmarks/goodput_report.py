"""Turns the samples of ``goodput.py`` into the first table and the chart of docs/benchmarks.md."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, variance

from intervals import student_t

PAGE = Path(__file__).parents[1] / "docs" / "benchmarks.md"
CHART = PAGE.parent / "images" / "benchmarks.svg"
BEGIN, END = "<!-- make bench writes this table -->\n", "<!-- end of the table -->\n"
OURS = "KeepStep"
SETTINGS = {1: "one node", 2: "two nodes"}
COLORS = {"steady overhead": "#2563eb", "repeated work": "#f59e0b", "restart": "#9ca3af"}


@dataclass(frozen=True)
class Loss:
    """The seconds that a system lost from one kill to the next. ``save_steps``: the median number of steps between its saves.

    The lists have a sample for each kill. ``steady_s`` has two: against the bare run before this system, and against the one after it.
    """

    steady_s: list[float]
    repeated_s: list[float]
    restart_s: list[float]
    bare_step_s: list[float]
    save_steps: float

    @property
    def parts_s(self) -> list[float]:
        return [fmean(self.steady_s), fmean(self.repeated_s), fmean(self.restart_s)]

    @property
    def total_s(self) -> float:
        return sum(self.parts_s)

    @property
    def scatter_s2(self) -> float:
        """The variance of ``total_s`` between kills. That includes the repeated work, which we vary on purpose."""
        before, after = self.steady_s[::2], self.steady_s[1::2]
        totals = [(a + b) / 2 + sum(rest) for a, b, *rest in zip(before, after, self.repeated_s, self.restart_s, strict=True)]
        return variance(totals) / len(totals)

    @property
    def drift_s2(self) -> float:
        """The variance of ``total_s`` that comes from the machine's speed, judged by only its two bare runs."""
        return ((fmean(self.steady_s[::2]) - fmean(self.steady_s[1::2])) / 2) ** 2


type Results = Mapping[int, Mapping[str, Loss]]  # by the number of nodes, and by system


def count_kills(results: Results) -> int:
    return min((len(loss.restart_s) for losses in results.values() for loss in losses.values()), default=0)


def format_table(results: Results, every_s: float) -> str:
    """Return Markdown with a row for each run."""
    header = ["", "", "goodput", "time lost per kill", *COLORS, "saves every", "KeepStep loses (95 % interval)"]
    lines = [f"| {' | '.join(header)} |", "|---" * len(header) + "|"]
    drifts_s2 = [loss.drift_s2 for losses in results.values() for loss in losses.values()]
    for nodes, losses in results.items():
        for name, loss in losses.items():
            cells = [SETTINGS[nodes], name, f"{100 * (1 - loss.total_s / every_s):.1f} %"]
            cells += [f"{seconds:.1f} s" for seconds in (loss.total_s, *loss.parts_s)]
            cells.append(f"{loss.save_steps:.0f} steps")
            cells.append(_format_ratio(losses[OURS], loss, drifts_s2) if name != OURS and OURS in losses else "")
            lines.append(f"| {' | '.join(cells)} |")
    if bare_s := [seconds for losses in results.values() for loss in losses.values() for seconds in loss.bare_step_s]:
        lines += [
            "",
            f"Kills per row: {count_kills(results)}, {every_s:g} s apart. A bare step took {min(bare_s):.3f} to {max(bare_s):.3f} s.",
        ]
    return "\n".join(lines)


def _format_ratio(ours: Loss, rival: Loss, drifts_s2: Sequence[float]) -> str:
    """Return the ratio with Welch's interval. ``drifts_s2`` has the drift of each run, of which all count for both."""
    ratio = ours.total_s / rival.total_s
    # The parts of the variance of the ratio's logarithm, each with its degrees of freedom.
    parts = [(loss.scatter_s2 / loss.total_s**2, len(loss.restart_s) - 1) for loss in (ours, rival)]
    parts.append((fmean(drifts_s2) * (ours.total_s**-2 + rival.total_s**-2), len(drifts_s2)))
    total = sum(part for part, _ in parts)
    degrees = total**2 / sum(part**2 / freedom for part, freedom in parts)
    factor = math.exp(math.sqrt(total) * student_t(round(degrees)))
    return f"{ratio:.2f} times as much ({ratio / factor:.2f} to {ratio * factor:.2f})"


def renew_page(table: str) -> None:
    before, rest = PAGE.read_text().split(BEGIN)
    _, after = rest.split(END)
    PAGE.write_text(f"{before}{BEGIN}\n{table}\n\n{END}{after}")


def draw_chart(results: Results, every_s: float, file: Path) -> None:
    """Draw each system's lost time as a bar with its three parts."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    losses = {f"{name}, {SETTINGS[nodes]}": loss for nodes, some in results.items() for name, loss in some.items()}
    figure = Figure(figsize=(9, 1.2 + 0.5 * len(losses)), layout="constrained")
    axes = figure.subplots()
    for index, (part, color) in enumerate(COLORS.items()):
        widths = [loss.parts_s[index] for loss in losses.values()]
        bars = axes.barh(list(losses), widths, 0.6, [sum(loss.parts_s[:index]) for loss in losses.values()], color=color, label=part)
    axes.bar_label(
        bars, [f"{loss.total_s:.0f} s, goodput {100 * (1 - loss.total_s / every_s):.0f} %" for loss in losses.values()], padding=6
    )
    axes.invert_yaxis()
    axes.margins(x=0.25)
    axes.set_xlabel(f"seconds lost against a bare run, with one kill in {every_s:g} s")
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside upper center", ncols=len(COLORS), frameon=False)
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "keepstep"}):  # small, and equal for equal samples
        figure.savefig(file, metadata={"Date": None})
