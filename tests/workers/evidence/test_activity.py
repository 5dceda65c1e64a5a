"""When real ranks make no step, do the kernel and their stacks prove a hang?"""

import asyncio
from pathlib import Path

import pytest

from tests.workers.local_ranks import ranked
from workers.evidence.stacks import take_stacks
from workers.policy.diagnosis.hang_proof import RankActivity, classify_activity, is_hang_proven

pytestmark = pytest.mark.slow

PRELUDE = """
import fcntl, os, select, signal, socket, subprocess, sys, threading, time, multiprocessing
from concurrent.futures import ThreadPoolExecutor

def server():
    s = socket.create_server(("127.0.0.1", 0))
    return s, s.getsockname()[1]

def up():
    print("up", flush=True)
"""
STUCK = {
    "a lock that is never released": "lock = threading.Lock(); lock.acquire(); up(); lock.acquire()",
    "a lock in a with statement": "lock = threading.Lock(); lock.acquire(); up()\nwith lock: pass",
    "a file lock that is never released": """
holder = open("lock", "w"); fcntl.flock(holder, fcntl.LOCK_EX)
up(); fcntl.flock(open("lock"), fcntl.LOCK_EX)""",
    "a file that never opens, as on a dead file system": "os.mkfifo('never'); up(); open('never').read()",
    "a file that never gives a byte": "os.mkfifo('empty'); held = os.open('empty', os.O_RDWR); up(); os.read(held, 1)",
    "a program that reads a dead file": "os.mkfifo('never'); up(); subprocess.run(['cat', 'never'])",
    "a condition that is never notified": "c = threading.Condition(); c.acquire(); up(); c.wait()",
    "an event that is never set": "up(); threading.Event().wait()",
    "a child that is stuck": "up(); subprocess.run([sys.executable, '-c', 'import threading; threading.Event().wait()'])",
    "an event beside idle threads": """
pool = ThreadPoolExecutor(2); list(pool.map(abs, [1, 2]))
up(); threading.Event().wait()""",
}
BUSY = {
    "sleeps": "up(); time.sleep(600)",
    "waits in a C extension": "up(); import _queue; _queue.SimpleQueue().get()",
    "waits for a timer's signal": "signal.alarm(600); up(); signal.pause()",
    "waits for a timer thread": "e = threading.Event(); threading.Timer(600, e.set).start(); up(); e.wait()",
    "waits for a child that sets an event later": """
context = multiprocessing.get_context("fork"); lock = context.Lock(); lock.acquire()
context.Process(target=lambda: (time.sleep(600), lock.release())).start(); up(); lock.acquire()""",
    "computes": "up()\nwhile True: sum(range(10_000))",
    "computes in a child": "up(); subprocess.run([sys.executable, '-c', 'while True: pass'])",
    "waits for a child that sleeps": "up(); subprocess.run(['sleep', '600'])",
    "waits for a shell whose child sleeps": "up(); subprocess.run('sleep 600; true', shell=True)",
    "waits for an answer from the network": """
s, port = server(); c = socket.create_connection(("127.0.0.1", port)); up(); c.recv(1)""",
    "waits for a connection": "s, port = server(); up(); s.accept()",
    "waits for a thread that uploads": """
s, port = server(); c = socket.create_connection(("127.0.0.1", port))
pool = ThreadPoolExecutor(1); future = pool.submit(c.recv, 1); up(); future.result()""",
    "waits for a thread that sleeps": "t = threading.Thread(target=lambda: time.sleep(600)); t.start(); up(); t.join()",
    "waits for a pool of processes": """
pool = multiprocessing.get_context("fork").Pool(1); up(); pool.apply(time.sleep, (600,))""",
    "polls": "up()\nwhile not os.path.exists('done'): time.sleep(0.5)",
    "writes": """
up(); f = open("big", "wb", 0)
while True: f.seek(0); f.write(bytes(1 << 20)); time.sleep(0.01)""",
}


def classify_script(home: Path, script: str) -> RankActivity:
    async def run() -> RankActivity:
        async with ranked(home, PRELUDE + script) as one:
            await one.until(lambda: "up" in one.log(0))
            await asyncio.sleep(0.5)
            (stacks,) = await asyncio.to_thread(take_stacks, one.ranks.pids())
            one.ranks.read_status_pages()
            return classify_activity(one.ranks.reports()[0], stacks, on_gpus=False)

    return asyncio.run(run())


@pytest.mark.exhaustive
@pytest.mark.parametrize("what", STUCK)
def test_a_rank_that_waits_for_what_cannot_come_is_stuck(tmp_path: Path, what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.evidence.activity.MACHINE_KB_PER_S", 1e12)  # whatever else this machine does
    assert classify_script(tmp_path, STUCK[what]) is RankActivity.STUCK


def test_a_file_may_still_come_while_the_machine_moves_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.evidence.activity.MACHINE_KB_PER_S", -1.0)
    assert classify_script(tmp_path, STUCK["a file that never opens, as on a dead file system"]) is RankActivity.BUSY


@pytest.mark.exhaustive
@pytest.mark.parametrize("what", BUSY)
def test_a_rank_that_may_go_on_is_busy(tmp_path: Path, what: str) -> None:
    assert classify_script(tmp_path, BUSY[what]) is RankActivity.BUSY


GLOO = """
import os, time
import torch, torch.distributed as dist
dist.init_process_group("gloo", store=dist.FileStore("store", 2), rank=int(os.environ["RANK"]), world_size=2)
other, *unused = (dist.new_group([0, 1]) for _ in range(24))  # their threads poll, and together cost what one does on a slow CPU
dist.barrier()
print("up", flush=True)
if dist.get_rank() == 0:
    dist.all_reduce(torch.ones(4))
elif {deadlock}:
    dist.all_reduce(torch.ones(4), group=other)
time.sleep(600)
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("deadlock", [True, False])
async def test_a_deadlock_of_two_collectives_differs_from_waiting_for_a_sleeping_rank(tmp_path: Path, deadlock: bool) -> None:
    async with ranked(tmp_path, GLOO.format(deadlock=deadlock), ranks=2) as one:
        await one.until(lambda: "up" in one.log(0) and "up" in one.log(1))
        await asyncio.sleep(0.5)
        stacks = {s.rank: s for s in await asyncio.to_thread(take_stacks, one.ranks.pids())}
        one.ranks.read_status_pages()
        assert classify_activity(one.ranks.reports()[0], stacks[0], on_gpus=False) is RankActivity.IN_COLLECTIVE
        assert is_hang_proven(one.context.spec, one.ranks.reports(), stacks) is deadlock
