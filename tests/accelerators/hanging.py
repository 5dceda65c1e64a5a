"""Runs programs/hang.py under a real launcher, and applies the rules to the evidence."""

import asyncio
from pathlib import Path

from tests.accelerators.devices import FOUR_GPUS, PROGRAMS
from tests.workers.local_ranks import ranked
from workers.contract.agent_messages import CollectiveWait
from workers.evidence.stacks import take_stacks
from workers.policy.diagnosis.hang_proof import GroupSilence, is_hang_proven, judge_hang


async def prove_hang(home: Path, env: dict[str, str], command: str = "python case.py") -> CollectiveWait:
    """Check that only the lock proves a hang, and that rank 1 gets the blame. Return the collective in which rank 0 waits."""
    job = {"framework": "pytorch", "strategy": "ddp", "gpus_per_node": 2, "env": env | FOUR_GPUS, "command": tuple(command.split())}
    async with ranked(home, (PROGRAMS / "hang.py").read_text(), ranks=2, **job) as one, asyncio.timeout(120):
        await one.until(lambda: "up\n" in one.log(0) and "up\n" in one.log(1))
        for certain in (False, True):
            while True:  # on a busy machine, a rank may answer too late
                stacks = {s.rank: s for s in await asyncio.to_thread(take_stacks, one.ranks.pids(), one.shm)}
                proved = is_hang_proven(one.context.spec, one.ranks.reports(), stacks)
                assert certain or not proved
                if stacks[0].pending_collective and stacks[1].main_process.frames and proved is certain:
                    break
            assert judge_hang(one.ranks.reports(), stacks, GroupSilence(9, 0, 600, "timeouts.hang_s"), certain).rank == 1
            (one.work / "stuck").touch()
            await one.until(lambda: "stuck\n" in one.log(1))
    return stacks[0].pending_collective
