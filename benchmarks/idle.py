"""Measure the CPU and memory of three nodes without jobs: all processes of ``keepstep up``, and bare Ray with as many raylets.

``python benchmarks/idle.py [--rounds 5] [--seconds 30] [--against CHECKOUT]``. Both run at the same time, so that other load on the machine
affects both alike. Bare Ray has its default settings, no dashboard, no driver and no worker. It starts Python helpers that KeepStep leaves
out, so we also compare with only its raylets and its GCS. With ``--against``, another version of KeepStep takes the place of bare Ray.
"""

import argparse
import os
import secrets
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from cpu_meter import MARK, Meter, Sample, list_uses
from overhead import describe_ratios
from systems.keepstep import KeepStep
from systems.system import SCRIPTS, START_LIMIT_S, end_in_order, environment, program, wait_for

NODES = 3
SETTLE_S = 45.0  # until monitors have started, and the first checks of the nodes are over
RAY_CORE = ("gcs_server", "raylet")


def measure(rounds: int, seconds: float, checkout: Path | None = None) -> list[tuple[Sample, Sample]]:
    """Return (bare Ray or the KeepStep in ``checkout``, this KeepStep) for each round."""
    with (
        marked_home() as kept,
        KeepStep("KeepStep", "", {}, NODES).up(kept),
        marked_home() as other,
        other_version(other, checkout) if checkout else bare_ray(other),
    ):
        time.sleep(SETTLE_S)
        samples = []
        for _ in range(rounds):
            meters = Meter(other), Meter(kept)
            time.sleep(seconds)
            samples.append((meters[0].read(), meters[1].read()))
        return samples


@contextmanager
def marked_home() -> Iterator[Path]:
    """Yield a new folder, to which the processes belong that start from now on."""
    with tempfile.TemporaryDirectory(prefix="ks-", dir="/tmp", ignore_cleanup_errors=True) as home:  # short, for Ray's Unix sockets
        os.environ[MARK] = home
        yield Path(home)


@contextmanager
def bare_ray(home: Path) -> Iterator[None]:
    log = home / "output"
    # On loopback, without reports to Ray's makers, and with process titles that spare our mark
    env = environment() | {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_USAGE_STATS_ENABLED": "0", "SPT_NOENV": "1"}
    env["RAY_TMPDIR"] = str(home)
    env["RAY_AUTH_TOKEN"] = secrets.token_hex(32)  # or Ray leaves one in the home folder
    with log.open("w") as output, program(str(SCRIPTS / "bare_ray.py"), str(NODES), env=env, output=output):
        wait_for(lambda: "Ray runtime started" in log.read_text(), START_LIMIT_S, "the start of Ray")
        yield


@contextmanager
def other_version(home: Path, checkout: Path) -> Iterator[None]:
    if not (checkout / "keepstep").is_dir():  # Python would silently run this version
        raise SystemExit(f"{checkout} is not a checkout of KeepStep")
    with patch.dict(os.environ, PYTHONPATH=str(checkout.resolve())), KeepStep(checkout.name, "", {}, NODES).up(home):
        yield


def print_table(samples: list[tuple[Sample, Sample]], checkout: Path | None = None) -> None:
    other_name = checkout.name if checkout else "bare Ray"
    print("| system | program | processes | CPU, of one core | PSS, MB |\n|---|---|---|---|---|")
    for system, side in zip((other_name, "KeepStep"), zip(*samples, strict=True), strict=True):
        for name, uses in list_uses(side).items():
            cpu, pss = statistics.fmean(use.cpu for use in uses), statistics.median(use.pss for use in uses)
            print(f"| {system} | {name} | {max(use.processes for use in uses)} | {cpu:.2%} | {pss / 1e6:.0f} |")
    print("\nKeepStep's CPU, with its 95 % interval:")
    print(f"- {describe_ratios([kept.total.cpu / other.total.cpu for other, kept in samples], 2)} times {other_name}")
    if not checkout:
        ratios = [kept.total.cpu / sum(bare.by_program[name].cpu for name in RAY_CORE) for bare, kept in samples]
        print(f"- {describe_ratios(ratios, 2)} times its raylets and GCS alone")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=30, help="measured time per round")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="compare with the KeepStep in this folder")
    args = parser.parse_args()
    end_in_order()
    print_table(measure(args.rounds, args.seconds, args.against), args.against)


if __name__ == "__main__":
    main()
