"""Run one of the three tiers of tests: ``python -m tests.tiers TIER [OPTIONS FOR PYTEST]``. Each test belongs to exactly one.

``make test`` runs ``quick``, ``.ci/run`` adds ``slow``, and ``make test-all`` runs ``exhaustive``.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from pytest import ExitCode  # noqa: PT013

MAX_SECOND_RUNS = 3
LOWEST_PRIORITY = ("nice", "-n", "19")
JOURNALS = Path("build/test-all")
NEED_ALL_CORES = ("tests/cluster", "tests/api/http/test_overload.py", "tests/keepstep/frameworks/test_bottlenecks.py")
# One worker more than the two cores that must do, because many tests mostly wait.
IN_PARALLEL = ("-n", "3", "--dist", "worksteal", *(f"--ignore={path}" for path in NEED_ALL_CORES))
# These simulate their cluster, so they can use the time in which the cluster tests wait.
SIMULATED = ("tests/simulation", "tests/orchestrator/core", "tests/orchestrator/services")
RESUME_TESTS = (
    "tests/keepstep/frameworks/pytorch/test_seeker.py",
    "tests/keepstep/frameworks/pytorch/test_structure_changes.py",
    "tests/keepstep/frameworks/pytorch/test_training_parts.py",
    "tests/keepstep/frameworks/test_exact_resume.py",
    "tests/keepstep/frameworks/test_jax.py",
    "tests/keepstep/frameworks/test_tensorflow.py",
    "tests/keepstep/integrations/test_lightning.py",
    "tests/keepstep/integrations/test_trainers.py",
    "tests/keepstep/rank/stages/test_stages.py",
    "tests/keepstep/state/test_elastic.py",
)

QUICK = "not (slow or exhaustive or promise)"
SLOW = "promise or (slow and not exhaustive)"
EXHAUSTIVE = "exhaustive and not promise"


@dataclass(frozen=True)
class Suite:
    """One run of pytest. The Makefile builds its environment, whose folder is ours plus ``environment_suffix``."""

    name: str
    markers: str
    arguments: Sequence[str]
    environment_suffix: str = ""
    options: Sequence[str] = ()  # unlike the arguments, these also apply to second runs
    in_background: bool = False  # runs beside the later suites, at the lowest priority


TIERS = {
    "quick": (
        Suite("parallel", QUICK, IN_PARALLEL),
        Suite("cluster", QUICK, NEED_ALL_CORES),
    ),
    "slow": (
        Suite("parallel", SLOW, [*IN_PARALLEL, *(f"--ignore={path}" for path in SIMULATED)]),
        Suite("simulated", SLOW, SIMULATED, in_background=True),
        Suite("cluster", SLOW, NEED_ALL_CORES),
        Suite("newest-stacks", "promise", ["tests/stacks"], "-newest"),
    ),
    "exhaustive": (
        Suite("parallel", EXHAUSTIVE, [*IN_PARALLEL, "--ignore=tests/kubernetes"]),
        Suite("disguised", "", RESUME_TESTS, options=["--disguised"]),
        Suite("cuda-stand-in", "", ["tests/accelerators/cuda"], "-cuda"),
        Suite("newest-stacks", "not promise", ["tests/stacks"], "-newest"),
        Suite("oldest-stacks", "", ["tests/stacks"], "-oldest"),
        Suite("cluster", EXHAUSTIVE, NEED_ALL_CORES),
        Suite("kubernetes", EXHAUSTIVE, ["tests/kubernetes"]),
        Suite("unix-users", f"not ({EXHAUSTIVE})", ["tests/cluster"], options=["--unix-users"]),
    ),
}


class Outcome(StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    EMPTY = "nothing to run"


def run_suite(suite: Suite, options: Sequence[str], second_runs: Path) -> Outcome:
    """Run a suite. Run its failed tests again, unless ``second_runs`` would then list more than ``MAX_SECOND_RUNS``.

    A collection error, a crashed worker and a run that ends early get no second run.
    """
    python = f"{sys.prefix}{suite.environment_suffix}/bin/python"
    command = [python, "-m", "pytest", "-p", "tests.outcomes", "-rfEs", "-m", suite.markers, *suite.options, *options]
    if suite.in_background:
        command = [*LOWEST_PRIORITY, *command]
    with tempfile.NamedTemporaryFile("r", prefix="keepstep-failures-") as failures:
        status = subprocess.call([*command, f"--failures={failures.name}", *suite.arguments])
        failed = failures.read().splitlines()
    if status == ExitCode.OK:
        return Outcome.PASSED
    if status == ExitCode.NO_TESTS_COLLECTED:
        return Outcome.EMPTY

    repeated = second_runs.read_text().splitlines() + failed
    if not failed or len(repeated) > MAX_SECOND_RUNS:
        return Outcome.FAILED
    second_runs.write_text("\n".join(repeated))
    status = subprocess.call([*command, *failed])
    return Outcome.PASSED if status == ExitCode.OK else Outcome.FAILED


def run_tier(suites: Sequence[Suite], options: Sequence[str], second_runs: Path, journals: Path | None = None) -> bool:
    """Run all suites, even after a failure, and print a summary. Return whether they passed.

    With ``journals``, leave out the tests that passed in earlier calls, until all have passed.
    """
    continues = journals is not None and journals.exists()
    if continues:
        print(f"Leaving out the tests that passed earlier, even if the code has changed. To start over, delete {journals}.", flush=True)
    summary = []

    def run_timed(suite: Suite) -> Outcome:
        journal = [f"--journal={journals / suite.name}"] if journals else []
        began = time.monotonic()
        outcome = run_suite(suite, [*options, *journal], second_runs)
        minutes = (time.monotonic() - began) / 60
        summary.append(f"{suite.name:15} {minutes:5.1f} min  {outcome}")
        return outcome

    with ThreadPoolExecutor() as pool:
        runs = []
        for suite in suites:
            runs.append(pool.submit(run_timed, suite))
            if not suite.in_background:
                wait(runs[-1:])
    outcomes = {run.result() for run in runs}

    print("", *summary, sep="\n")
    repeated = second_runs.read_text().splitlines()
    if repeated:
        print("These tests got a second run. Fix them even if they passed:", *repeated, sep="\n  ")
    if Outcome.FAILED in outcomes:
        return False
    if journals:
        shutil.rmtree(journals)
    if continues:
        return True
    if options:  # they may select no test of some suites
        return Outcome.PASSED in outcomes
    return Outcome.EMPTY not in outcomes


def main(tier: str, *options: str) -> bool:
    # Tests that you pick with options must run, even if they passed before.
    journals = JOURNALS if tier == "exhaustive" and not options else None
    with tempfile.NamedTemporaryFile(prefix="keepstep-second-runs-") as own_list:
        second_runs = Path(os.environ.get("SECOND_RUNS", own_list.name))  # in CI, two tiers share one list
        return run_tier(TIERS[tier], options, second_runs, journals)


if __name__ == "__main__":
    sys.exit(not main(*sys.argv[1:]))
