"""Measure the table of comparisons in docs/benchmarks.md, with all peers in one run.

``python benchmarks/comparisons.py [--only trl idle] [--rounds 5] [--output build/benchmarks]``. Allow 90 minutes on two slow cores. It
needs DeepSpeed and TRL, and has run with 24 GiB. It writes ``samples.json`` and ``table.md``.

With ``--only``, the other parts keep their samples from the last run.
The exit code is 1 if a part fails, or if a job's weights differ from those of an undisturbed run.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import frameworks
import idle
import overhead
import recovery
from comparisons_report import GPU_STACK, PHASES, STACKS, Samples, format_phases, format_table
from framework_cases import CASES
from systems import SYSTEMS
from systems.system import end_in_order

STEPS_PER_ROUND = 90  # of a stack: enough for three faults, and for the waits for a free node
OVERHEAD_STEP_MS = 200
WATCH_S = 20.0  # for each round of undisturbed steps, and of idle nodes


class WeightsDiffer(Exception):
    """A job that was killed has other weights than an undisturbed run."""


def collect_phases(fault: str, recoveries: Sequence[Mapping[str, float]]) -> Samples:
    """``recoveries``: the seconds of each one, by phase."""
    return {f"{fault}_{phase}": [seconds.get(phase, 0.0) for seconds in recoveries] for phase in PHASES}


def measure_stack(name: str, rounds: int) -> Samples:
    """Fail ranks, nodes and GPUs of a real stack. Then kill it halfway between two of its own checkpoints."""
    case, own = CASES[name], CASES[f"{name}_checkpoints"]
    steps = (rounds + 1) * STEPS_PER_ROUND
    kills = [("rank", 1)] * (rounds + 1) + [("node", 1)] * rounds + [("gpu", 1)] * (rounds if name == GPU_STACK else 0)
    halfway = frameworks.EVERY * 3 // 2 - rounds // 2  # each recovery adds a step
    with frameworks.pacing():
        with frameworks.cluster(nodes=2) as state_dir:
            _, undisturbed = frameworks.with_keepstep(state_dir, case, steps, [])
            recoveries, output = frameworks.with_keepstep(state_dir, case, steps, kills)
        relaunches, _ = frameworks.with_relaunches(own, 2 * frameworks.EVERY, [("rank", halfway)] * rounds, finish=False)
    if frameworks.read_weights(case, output) != frameworks.read_weights(case, undisturbed):
        raise WeightsDiffer
    ranks, nodes, gpus = ([each for each in recoveries[1:] if each.fault == fault] for fault in ("rank", "node", "gpu"))
    return {
        **collect_phases("rank", [each.phases_s for each in ranks]),
        **collect_phases("node", [each.phases_s for each in nodes]),
        "rank": [each.seconds for each in ranks],
        "node": [each.seconds for each in nodes],
        "gpu": [each.seconds for each in gpus],
        "node_after_notice": [each.seconds - each.notice_s for each in nodes],
        "own_checkpoints": [each.seconds for each in relaunches],
    }


def measure_small(rounds: int) -> Samples:
    """Run the same small script in a row, and kill a rank of the last job. The first start and the first kill do not count."""
    samples = {}
    for system, key in (("keepstep", "plain"), ("torchrun", "torchrun")):
        with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
            seen = recovery.measure(SYSTEMS[key], Path(folder), ranks=2, starts=rounds + 1, kills=rounds + 1)
        samples[f"{system}_start"] = seen.starts[1:]
        samples[f"{system}_rank"] = seen.recoveries[1:]
    return samples


def measure_undisturbed(ranks: int, rounds: int) -> Samples:
    pairs = overhead.measure_pairs(OVERHEAD_STEP_MS, rounds, WATCH_S, ranks)
    return {
        "bare": [bare.step * 1000 for bare, _ in pairs],
        "keepstep": [ours.step * 1000 for _, ours in pairs],
        "in_run_step": [statistics.fmean(ours.inside) * 1000 for _, ours in pairs],
        "other_processes": [ours.beside * 100 for _, ours in pairs],
    }


def measure_idle(rounds: int) -> Samples:
    pairs = idle.measure(rounds, WATCH_S)
    idle.print_table(pairs)
    return {"ray": [bare.total.cpu * 100 for bare, _ in pairs], "keepstep": [ours.total.cpu * 100 for _, ours in pairs]}


PARTS: dict[str, Callable[[int], Samples]] = {
    **{name: partial(measure_stack, name) for name in STACKS},
    "small": measure_small,
    "two_ranks": partial(measure_undisturbed, 2),
    "idle": measure_idle,
    "one_rank": partial(measure_undisturbed, 1),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="*", choices=PARTS, help="without names, only write the table again")
    parser.add_argument("--rounds", type=int, default=5, help="samples of each figure")
    parser.add_argument("--output", type=Path, default=Path("build/benchmarks"))
    args = parser.parse_args()
    end_in_order()
    args.output.mkdir(parents=True, exist_ok=True)
    saved = args.output / "samples.json"
    results = json.loads(saved.read_text()) if args.only is not None and saved.exists() else {}
    failed = []
    for name in PARTS if args.only is None else args.only:
        print(f"{time.strftime('%H:%M:%S')} {name}", flush=True)
        results.pop(name, None)
        try:
            results[name] = PARTS[name](args.rounds)
        except Exception:  # the other parts are still worth their time
            traceback.print_exc()
            failed.append(name)
        saved.write_text(json.dumps(results, indent=1))
    table = f"{format_table(results)}\n\n{format_phases(results)}"
    (args.output / "table.md").write_text(f"{table}\n")
    print(f"\n{table}\n")
    if failed:
        sys.exit(f"These parts failed, so the table lacks their rows: {', '.join(failed)}")


if __name__ == "__main__":
    main()
