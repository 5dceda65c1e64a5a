"""SIGTERM and data loaders with real ranks: who gets the signal, who has time to save, and what ends with a rank."""

import asyncio
from pathlib import Path

import pytest

from keepstep.system.process_tree import list_descendants
from tests.keepstep.launcher.launcher_process import is_alive, wait_end
from tests.workers.local_ranks import ranked
from workers.evidence.stacks import take_stacks
from workers.policy.diagnosis.hang_proof import GroupSilence, judge_hang
from workers.policy.diagnosis.verdict import judge_failure

SAVES = r"""
import os, signal, sys, time

def handler_for(who):
    def handler(number, frame):
        print(f"{who} got SIGTERM\n", end="")
        if who == "main":
            time.sleep(0.3)  # a save that needs its helpers
            print("saved, helper", "lives" if os.waitpid(helper, os.WNOHANG) == (0, 0) else "is gone", flush=True)
            sys.exit(0)
    return handler

helper = os.fork()
signal.signal(signal.SIGTERM, handler_for("main" if helper else "helper"))
print("up\n" if helper else "helper up\n", end="")  # one write, for both write into the same log
while True:
    time.sleep(600)
"""


@pytest.mark.slow
async def test_only_the_main_process_of_each_rank_is_signaled_and_its_helpers_end_with_it(tmp_path: Path) -> None:
    async with ranked(tmp_path, SAVES, ranks=2) as one:
        await one.until(lambda: all({"up", "helper up"} <= set(one.log(n).splitlines()) for n in (0, 1)))
        helpers = [pid for rank in one.ranks.pids().values() for pid in list_descendants(rank)]
        one.ranks.terminate()
        one.ranks.terminate()  # a repeated call sends no second signal
        reports = await one.all_ended()
        logs = [one.log(n) for n in (0, 1)]
    for log in logs:
        assert log.count("main got SIGTERM") == 1
        assert "saved, helper lives" in log
        assert "helper got SIGTERM" not in log
    assert [(r.exit_code, r.signaled_by_us) for r in reports] == [(0, True), (0, True)]
    assert judge_failure(reports) is None
    assert len(helpers) == 2
    assert all(wait_end(pid) or not is_alive(pid) for pid in helpers)


LOADER = """
import os, signal, time, torch

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 100

    def __getitem__(self, index):
        if index == 50:
            os.write(1, b"at 50 in %d\\n" % os.getpid())  # in one piece, because the test may read at any time
            {does}
        return torch.zeros(1)

if __name__ == "__main__":
    for batch in torch.utils.data.DataLoader(Samples(), num_workers=2, multiprocessing_context="{method}"):
        pass
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", ["fork", "forkserver"])
@pytest.mark.parametrize(
    ("does", "why"),
    [
        ("time.sleep(600)", "which is in Samples.__getitem__ (case.py:"),
        ("os.kill(os.getpid(), signal.SIGSTOP)", "which is stopped (SIGSTOP)"),
    ],
)
async def test_a_data_loader_process_that_hangs_is_named_and_ends_with_its_rank(tmp_path: Path, does: str, why: str, method: str) -> None:
    async with ranked(tmp_path, LOADER.format(does=does, method=method)) as one:
        await one.until(lambda: "at 50" in one.log(0))
        children = list_descendants(one.ranks.pids()[0])
        hung = one.log(0).split()[-1]
        for _ in range(100):
            (found,) = await asyncio.to_thread(take_stacks, one.ranks.pids())
            verdict = judge_hang(one.ranks.reports(), {0: found}, GroupSilence(12.0, 0.0, 10.0, "timeouts.hang_s"))
            if why in verdict.evidence:
                break
        await one.ranks.stop(0)
    assert f"it waits for its data loader process {hung}" in verdict.evidence
    assert why in verdict.evidence
    assert int(hung) in children
    assert all(wait_end(pid) or not is_alive(pid) for pid in children)
