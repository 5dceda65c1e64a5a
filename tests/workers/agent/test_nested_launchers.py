"""Launchers inside a job: several processes that claim the same rank are refused. Everything else runs."""

from __future__ import annotations

import asyncio
import math
import sys
from pathlib import Path

import pytest

from keepstep.rank.claim import rank_mismatch
from keepstep.snapshot.writer import RankPosition
from tests.workers.local_ranks import ranked
from workers.contract.messages import FailureClass, RankReport
from workers.policy.verdict import judge
from workers.policy.watching import settled

SHELL = ("bash", "-c", f"{sys.executable} case.py && {sys.executable} case.py; echo after")
TORCHRUN = (str(Path(sys.executable).with_name("torchrun")), "--standalone", "--nproc-per-node", "3", "case.py", "--lr", "0.1")
STARTS = "import keepstep\nrun = keepstep.start('plain')\nprint('started', run.rank, 'of', run.world_size, flush=True)\n"
SPAWNS = """
import os, sys, time
import torch.multiprocessing as mp
import keepstep

def train(number):
    if GROUP:
        import torch.distributed as dist
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
        dist.init_process_group("gloo", store=dist.FileStore("rendezvous", 2), rank=number, world_size=2)
    keepstep.start("plain")
    time.sleep(60)

if __name__ == "__main__":
    mp.start_processes(train, nprocs=2, start_method=METHOD)
"""
LIGHTNING = """
import os, subprocess, sys, time
import keepstep
if "WORLD_SIZE" not in os.environ:  # as its launcher of processes does
    subprocess.Popen([sys.executable, *sys.argv], env=os.environ | {"LOCAL_RANK": "1", "NODE_RANK": "0", "WORLD_SIZE": "2"})
keepstep.start("plain")
time.sleep(60)  # it waits for the other one
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "command", "words"),
    [
        (
            STARTS,
            TORCHRUN,
            ("of 3, started by torchrun inside a job with 1 rank", "[python, case.py, ...]", "processes_per_node: 3}"),
        ),
        (
            SPAWNS.replace("GROUP", "True").replace("METHOD", "'spawn'"),
            None,
            ("of 2, started by multiprocessing", "processes_per_node: 2}"),
        ),
        (SPAWNS.replace("GROUP", "False").replace("METHOD", "'fork'"), None, ("the second process for rank 0", "call your training")),
        pytest.param(
            LIGHTNING,
            None,
            ("this process is rank 1 of 2, started by another launcher", "[python, case.py]", "processes_per_node: 2}"),
            marks=pytest.mark.exhaustive,
        ),
    ],
    ids=["torchrun", "spawn", "fork", "lightning"],
)
def test_a_second_process_of_a_rank_is_an_error_of_the_user(
    tmp_path: Path, script: str, command: tuple[str, ...] | None, words: tuple[str, ...]
) -> None:
    async def case() -> RankReport:
        async with ranked(tmp_path, script, **({"command": command} if command else {})) as one:
            return (await one.until(lambda: [r for r in one.ranks.reports() if r.failed_at is not None]))[0]

    verdict = judge([settled(asyncio.run(case()), math.inf)])  # though its launcher may not end by itself
    assert verdict is not None
    assert verdict.kind is FailureClass.USER
    for word in words:
        assert word in verdict.evidence


HELPERS = """
import multiprocessing, subprocess, sys
import torch, keepstep

def helps(number):
    print("helps", number, flush=True)

if __name__ == "__main__":
    keepstep.start("plain")
    for method in ("fork", "spawn"):
        helper = multiprocessing.get_context(method).Process(target=helps, args=(1,))
        helper.start(), helper.join()
        assert helper.exitcode == 0
    assert len(list(torch.utils.data.DataLoader(range(8), num_workers=2))) == 8
    subprocess.run([sys.executable, "-c", "print('a program')"], check=True)
    print("trained", flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "command", "printed"),
    [
        (HELPERS, None, "trained"),
        (
            STARTS,
            ("bash", "-c", f"{sys.executable} case.py && {sys.executable} case.py; echo after"),
            "started 0 of 1\nstarted 0 of 1\nafter\n",
        ),
        ("import os; os.write(1, f\"rank {os.environ['RANK']}\\n\".encode())", TORCHRUN, "rank 2"),
    ],
    ids=["helpers", "shell", "torchrun without workers"],
)
def test_a_single_process_per_rank_runs_under_any_launcher(
    tmp_path: Path, script: str, command: tuple[str, ...] | None, printed: str
) -> None:
    async def case() -> None:
        async with ranked(tmp_path, script, **({"command": command} if command else {})) as one:
            (report,) = await one.all_ended()
            assert report.exit_code == 0, one.log(0)
            assert printed in one.log(0)

    asyncio.run(case())


@pytest.mark.parametrize(
    ("place", "env", "expected"),
    [
        (RankPosition(1, 2, 0, 1, 0), {}, None),
        (RankPosition(1, 2, 0, 1, 0), {"RANK": "1", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1"}, None),
        (RankPosition(3, 4, 1, 2, 0), {"RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "0"}, None),  # one visible GPU for each
        (
            RankPosition(1, 2, 0, 1, 0),
            {"RANK": "1", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"},
            "processes_per_node: 2}",
        ),  # on each of two nodes
        (RankPosition(0, 2, 0, 1, 0), {"RANK": "3", "WORLD_SIZE": "8", "LOCAL_WORLD_SIZE": "4"}, "rank 3 of 8"),
    ],
)
def test_what_contradicts_a_place(place: RankPosition, env: dict[str, str], expected: str | None) -> None:
    found = rank_mismatch(place, env, None)
    assert found is None if expected is None else expected in str(found)
