"""Measure the time that a job with 1 GB of state loses against a bare run, with a kill every 3 minutes.

``python benchmarks/goodput.py`` runs KeepStep, torchrun and Ray Train one after the other, on one node and on two, in about two hours. It
then renews the first table and the chart of docs/benchmarks.md, which describes the method. ``--systems`` and ``--nodes`` repeat some runs,
and keep the others' samples. Other options leave that page alone.
For a quick look, use ``--systems keepstep --nodes 1 --every 30 --kills 2``.

The exit code is 1 if a system fails, or if a step has other weights than in its first run or in the bare run.
"""

import argparse
import json
import math
import sys
import tempfile
import time
import traceback
from dataclasses import asdict
from itertools import pairwise, product
from pathlib import Path
from statistics import fmean, median

from goodput_report import CHART, OURS, SETTINGS, Loss, count_kills, draw_chart, format_table, renew_page
from kills import COME_BACK_S, cost
from systems.bare import Bare
from systems.keepstep import KeepStep
from systems.ray_train import RayTrain
from systems.system import Job, Step, System, end_in_order, wait_for
from systems.torchrun import Torchrun

NAMES = {"keepstep": "KeepStep", "torchrun": "torchrun", "ray": "Ray Train"}
RANKS = 2
NODES = (1, 2)
FEWEST_KILLS = 4  # for the docs
BARE_S = 60
POLL_S = 0.25  # a faster look at the logs would take CPU time from the ranks
COLD_STEPS = 3  # of a bare run, which still allocate memory
# No system is measured during its warm-up. A rival saves four times in it, of which the first is cold.
WARM_UP_INTERVAL = 8
WARM_UP_STEPS = 5 * WARM_UP_INTERVAL - 1
AFTERMATH = 0.2  # of the time between kills; a restart slows down later steps too, as with a cold save


def build_system(key: str, env: dict[str, str], nodes: int) -> System:
    """KeepStep has its default settings. With two nodes, each system also has a free one."""
    loses_nodes = nodes > 1
    if key == "keepstep":
        return KeepStep(NAMES[key], "large_keepstep.py", {}, nodes, env, "free" if loses_nodes else None, memory_gb=6 // nodes)
    if key == "torchrun":
        return Torchrun("large_dcp.py", env, loses_nodes=loses_nodes)
    # With a look at the workers each second, a kill is noticed soon, and steps lose little CPU time.
    return RayTrain(0, loses_nodes, env=env | {"RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "1"})


def await_steps(job: Job, count: int) -> list[Step]:
    wait_for(lambda: len(job.steps()) >= count, 300, f"step {count}", POLL_S)
    return job.steps()[:count]


def run_bare(env: dict[str, str], seconds: float) -> list[Step]:
    with (
        tempfile.TemporaryDirectory(prefix="ks-bench-") as folder,
        Bare("bare", "large_training.py", env).submit(Path(folder), RANKS) as job,
    ):
        await_steps(job, COLD_STEPS)
        time.sleep(seconds)
        return job.steps()[COLD_STEPS - 1 :]


def measure_step_s(steps: list[Step]) -> float:
    return (steps[-1].at - steps[0].at) / (len(steps) - 1)


def choose_interval(warm_up: list[Step], every_s: float) -> int:
    """Return Young's interval in steps, ``sqrt(2 * cost of a save * time between failures)``.

    The cost is all that a save adds to the steps, also from the background. The last steps before a save show the time without one.
    """
    seconds = [after.at - before.at for before, after in pairwise(warm_up)]  # from step 2 on
    periods = [seconds[step - 2 : step - 2 + WARM_UP_INTERVAL] for step in range(2 * WARM_UP_INTERVAL, len(warm_up), WARM_UP_INTERVAL)]
    step_s = median(one for period in periods for one in period[-2:])
    save_s = max(0.0, median(sum(period) - len(period) * step_s for period in periods))
    interval = max(1, round(math.sqrt(2 * save_s * every_s) / step_s))
    print(f"  a save costs {save_s:.2f} s and a step {step_s:.2f} s, so it saves every {interval} steps", flush=True)
    return interval


def set_interval(folder: Path, steps: int) -> None:
    (folder / "interval.new").write_text(str(steps))
    (folder / "interval.new").replace(folder / "interval")


def list_saves(steps: list[Step]) -> list[Step]:
    """Return the steps at which a process logged that another save was complete."""
    return [after for before, after in pairwise(steps) if after.saved_step > before.saved_step and after.pid == before.pid]


def measure_save_period_s(steps: list[Step]) -> float:
    """Return the time between the newest process's last two saves, or else the time that it has run."""
    own = [step for step in steps if step.pid == steps[-1].pid]
    saves = list_saves(own)
    return saves[-1].at - saves[-2].at if len(saves) > 1 else own[-1].at - own[0].at


def await_phase(job: Job, due_at: float, phase: float) -> None:
    """Return near ``due_at``, when the share ``phase`` of the time between two saves has passed.

    A few kills at fixed times could all come just before a save, or just after one.
    """
    while time.time() < due_at - measure_save_period_s(job.steps()):
        time.sleep(POLL_S)
    known = len(list_saves(job.steps()))
    deadline = due_at + measure_save_period_s(job.steps())
    while len(list_saves(job.steps())) == known:
        if time.time() > deadline:
            return
        time.sleep(POLL_S)
    # The log shows a save only at the end of a step, on average half a step late.
    saved_at = list_saves(job.steps())[-1].at - measure_step_s(job.steps()[-2:]) / 2
    time.sleep(max(0.0, saved_at + phase * measure_save_period_s(job.steps()) - time.time()))


def spread_phases(kills: int) -> list[float]:
    """Return evenly spread shares of the time between two saves, of which ranks and nodes get like ones.

    The dear ones come first, when KeepStep has not shortened its interval yet. So the order does not favor it.
    """
    middle = kills // 2
    return [(index + 0.5) / kills for index in (*range(middle, kills), *reversed(range(middle)))]


def run_with_kills(system: System, every_s: float, kills: int) -> tuple[list[Step], list[float]]:
    """Return all steps of rank 0, and the times of the kills. If the system has a free node, every second kill hits a whole node."""
    killed_at: list[float] = []
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
        (home := Path(folder, "service")).mkdir()
        (work := Path(folder, "job")).mkdir()
        set_interval(work, WARM_UP_INTERVAL)
        with system.up(home) as service, service.submit(work, RANKS) as job:
            warm_up = await_steps(job, WARM_UP_STEPS)
            if not isinstance(system, KeepStep):
                set_interval(work, choose_interval(warm_up, every_s))
            for number, phase in enumerate(spread_phases(kills)):
                keeps_node = number % 2 == 0
                if job.repair and keeps_node:  # early, so that the free node is idle when it is needed
                    job.repair()
                await_phase(job, warm_up[-1].at + (number + 1 - AFTERMATH) * every_s, phase)
                killed_at.append(job.kill_last_rank(keeps_node))
                recovery = wait_for(lambda: cost(job.steps(), killed_at[-1]), COME_BACK_S + every_s, "a new step", POLL_S)
                print(f"  a new step {recovery.seconds:.1f} s after the kill, and {recovery.again} repeated ones", flush=True)
            time.sleep(AFTERMATH * every_s)
            return job.steps(), killed_at


def split_loss(steps: list[Step], killed_at: list[float], bare_step_s: list[float], every_s: float) -> Loss:
    """Return what each cycle has cost. ``steps`` begin at the end of the warm-up.

    A cycle has one kill, and ends with its aftermath. Its three parts add up to its time less that of its new steps in a bare run. Cycles
    differ in length, so we scale their steady overhead to ``every_s``.
    """
    loss = Loss(steady_s=[], repeated_s=[], restart_s=[], bare_step_s=bare_step_s, save_steps=_find_save_interval(steps))
    step_s = fmean(bare_step_s)
    first = 0  # like the other positions, an index into steps
    for at in killed_at:
        pid = [step for step in steps if step.at <= at][-1].pid
        last_old = max(index for index, step in enumerate(steps) if step.pid == pid)
        first_new = next(index for index in range(last_old, len(steps)) if steps[index].step > steps[last_old].step)
        ends_at = steps[first_new].at + AFTERMATH * every_s
        last = max(index for index, step in enumerate(steps) if step.pid == steps[first_new].pid and step.at <= ends_at)
        repeated = first_new - last_old - 1
        unfinished_s = min(max(0.0, at - steps[last_old].at), step_s)
        outage_s = steps[last_old + 1].at - steps[last_old].at
        restart_s = outage_s - unfinished_s - step_s
        mean_step_s = (steps[last].at - steps[first].at - outage_s) / (last - first - 1)
        loss.steady_s.extend((1 - bare_s / mean_step_s) * (every_s - outage_s) for bare_s in bare_step_s)
        loss.repeated_s.append(repeated * step_s + unfinished_s)
        loss.restart_s.append(restart_s)
        first = last
    return loss


def _find_save_interval(steps: list[Step]) -> float:
    gaps = [after.saved_step - before.saved_step for before, after in pairwise(list_saves(steps)) if after.pid == before.pid]
    return median(gaps) if gaps else math.nan


def check_weights(steps: list[Step]) -> None:
    """Raise RuntimeError if two runs of one step ended with different weights."""
    checksums: dict[int, int] = {}
    for step in steps:
        if checksums.setdefault(step.step, step.checksum) != step.checksum:
            raise RuntimeError(f"two runs of step {step.step} ended with different weights")


def measure(key: str, nodes: int, args: argparse.Namespace, bare_runs: list[list[Step]]) -> Loss:
    """Run a system between two bare runs. The last of ``bare_runs`` serves as the first, and the second is added to them."""
    env = {"BENCH_STATE_MB": str(args.state_mb)}
    bare_s = min(BARE_S, args.every)
    if not bare_runs:
        bare_runs.append(run_bare(env, bare_s))
    steps, killed_at = run_with_kills(build_system(key, env, nodes), args.every, args.kills)
    bare_runs.append(run_bare(env, bare_s))
    before, after = bare_runs[-2:]
    (args.output / f"{key}-{nodes}-steps.json").write_text(json.dumps({"bare": [before, after], "steps": steps, "killed_at": killed_at}))
    check_weights([*before, *steps])
    return split_loss(steps[WARM_UP_STEPS - 1 :], killed_at, [measure_step_s(before), measure_step_s(after)], args.every)


def read_losses(folder: Path, nodes: int) -> dict[str, Loss]:
    files = {name: folder / f"{key}-{nodes}.json" for key, name in NAMES.items()}
    return {name: Loss(**json.loads(file.read_text())) for name, file in files.items() if file.exists()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--systems", nargs="*", choices=NAMES, default=list(NAMES), help="without names, only write the results again")
    parser.add_argument("--nodes", nargs="+", type=int, choices=NODES, default=NODES)
    parser.add_argument("--every", type=int, default=180, help="seconds between kills")
    parser.add_argument("--kills", type=int, default=6, help="per run")
    parser.add_argument("--state-mb", type=int, default=1000)
    parser.add_argument("--output", type=Path, default=Path("build/benchmarks"))
    args = parser.parse_args()
    end_in_order()
    is_standard = all(getattr(args, name) == parser.get_default(name) for name in ("every", "state_mb"))
    args.output /= f"goodput-{args.state_mb}mb-{args.every}s"  # only samples of one folder can be compared
    args.output.mkdir(parents=True, exist_ok=True)
    failed = []
    bare_runs: list[list[Step]] = []
    for nodes, key in product(args.nodes, args.systems):
        print(f"{time.strftime('%H:%M:%S')} {NAMES[key]}, {SETTINGS[nodes]}", flush=True)
        samples = args.output / f"{key}-{nodes}.json"
        samples.unlink(missing_ok=True)
        try:
            samples.write_text(json.dumps(asdict(measure(key, nodes, args, bare_runs)), indent=1))
        except Exception:  # the other runs are still worth their time
            traceback.print_exc()
            failed.append(f"{NAMES[key]}, {SETTINGS[nodes]}")
    results = {nodes: read_losses(args.output, nodes) for nodes in NODES}
    table = format_table(results, args.every)
    print(f"\n{table}\n\nThe samples and the chart are in {args.output}.")
    draw_chart(results, args.every, args.output / "chart.svg")
    has_comparisons = all(OURS in losses and len(losses) > 1 for losses in results.values())
    if is_standard and has_comparisons and count_kills(results) >= FEWEST_KILLS:
        renew_page(table)
        draw_chart(results, args.every, CHART)
    if failed:
        sys.exit(f"The table lacks these runs, because they failed: {'; '.join(failed)}")


if __name__ == "__main__":
    main()
