"""What an agent counts as progress between two steps, with real ranks."""

from pathlib import Path

import pytest

from tests.workers.local_ranks import ranked

# Each rank does one of these forever after its first step.
PROGRESS = ("prints", "prints_in_a_phase", "prints_in_its_own_thread", "loads", "saves", "waits_for_a_command")
NO_PROGRESS = ("spins", "helper_prints", "helper_loads", "child_prints")
SCRIPT = f"""
import os, subprocess, threading, time
import keepstep, keepstep.data

TALKER = ["sh", "-c", "while echo batch; do sleep 0.1; done"]

def slowly():
    while True:
        yield time.sleep(0.1)

def prints():
    for _ in slowly():
        print(".", end="")

def prints_in_a_phase():
    with run.phase("eval"):
        prints()

def loads():
    for _ in keepstep.data.timed(slowly()):
        pass

def saves():
    with open(os.devnull, "wb") as file:
        for _ in slowly():
            file.write(bytes(2 << 20))

def waits_for_a_command():
    subprocess.run(TALKER)

def spins():
    for _ in slowly():
        sum(range(100_000))

def helper_prints():
    threading.Thread(target=prints).start()
    spins()

def helper_loads():
    threading.Thread(target=loads).start()
    spins()

def child_prints():
    subprocess.Popen(TALKER)
    spins()

def main(work):
    global run
    run = keepstep.start()
    run.step()
    work()

name = {PROGRESS + NO_PROGRESS}[int(os.environ["KEEPSTEP_RANK"])]
if name == "prints_in_its_own_thread":
    thread = threading.Thread(target=main, args=[prints])
    thread.start()
    thread.join()
main(globals()[name])
"""


@pytest.mark.exhaustive
async def test_only_the_thread_that_trains_shows_progress(tmp_path: Path) -> None:
    names = PROGRESS + NO_PROGRESS
    async with ranked(tmp_path, SCRIPT, len(names)) as one:

        def progressing() -> set[str]:
            silent, idle = one.ranks.seconds_since_report(), one.ranks.seconds_since_progress()
            return {name for rank, name in enumerate(names) if silent[rank] - idle[rank] > 1.0}

        await one.until(lambda: all(report.step for report in one.ranks.reports()))
        await one.until(lambda: progressing() >= set(PROGRESS) and min(one.ranks.seconds_since_report().values()) > 1.5)
        assert progressing() == set(PROGRESS)
