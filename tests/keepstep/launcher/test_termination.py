"""SIGTERM reaches the training process behind any shell, pipe or wrapper, and that process gets its grace period."""

import asyncio
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from keepstep.launcher.termination import ProcessTreeEntry, pids_to_signal
from tests.workers.local_ranks import ranked
from workers.contract.messages import RankReport
from workers.system.processes import list_group_processes

PYTHON, BASH, TEE = b"python\0train.py\0", b"/bin/bash\0-c\0...\0", b"tee\0log\0"
TREES: dict[str, tuple[list[ProcessTreeEntry], set[int], list[int]]] = {
    # processes, pids already signaled, pids to signal; 1 is the root
    "a program": ([ProcessTreeEntry(1, 0, PYTHON), ProcessTreeEntry(2, 1, PYTHON)], set(), [1]),
    "the children of a signaled program are left alone": ([ProcessTreeEntry(1, 0, PYTHON), ProcessTreeEntry(2, 1, b"ffmpeg\0")], {1}, []),
    "a shell gets the signal first": ([ProcessTreeEntry(1, 0, BASH), ProcessTreeEntry(2, 1, PYTHON)], set(), [1]),
    "a shell that waits for its command": (
        [ProcessTreeEntry(1, 0, BASH), ProcessTreeEntry(2, 1, PYTHON), ProcessTreeEntry(3, 2, PYTHON)],
        {1},
        [2],
    ),
    "a shell with a command in the background": ([ProcessTreeEntry(1, 0, BASH), ProcessTreeEntry(2, 1, PYTHON, background=True)], {1}, []),
    "a shell in a shell": ([ProcessTreeEntry(1, 0, BASH), ProcessTreeEntry(2, 1, b"-sh\0"), ProcessTreeEntry(3, 2, PYTHON)], {1, 2}, [3]),
    "a pipe": (
        [
            ProcessTreeEntry(1, 0, BASH),
            ProcessTreeEntry(2, 1, PYTHON, output_pipes=frozenset({"pipe:[7]"})),
            ProcessTreeEntry(3, 1, TEE, input_pipe="pipe:[7]"),
        ],
        {1},
        [2],
    ),
    "the end of a pipe without a writer": ([ProcessTreeEntry(1, 0, BASH), ProcessTreeEntry(3, 1, TEE, input_pipe="pipe:[7]")], {1}, [3]),
}


@pytest.mark.parametrize("case", TREES)
def test_which_processes_are_signaled(case: str) -> None:
    tree, signaled, expected = TREES[case]
    assert pids_to_signal([1], {one.pid: one for one in tree}, signaled) == expected


SAVES_ON_SIGTERM = r"""
import os, signal, sys, time
signals = 0
def save(*_):
    global signals
    signals += 1
    time.sleep(0.3)
    os.kill(helper, 0)  # it must still be there, though its parent is not
    print(f"saved after {signals} signal\n", end="")
    sys.exit(0)
here, there = os.pipe()
if os.fork() == 0:
    if os.fork() == 0:
        os.write(there, b"%d" % os.getpid())
        time.sleep(600)
    os._exit(0)
os.wait()
helper = int(os.read(here, 9))
signal.signal(signal.SIGTERM, save)
print("up\n", end="")
time.sleep(600)
"""
WRAPPER = "import subprocess, sys; subprocess.run([sys.executable, 'case.py'], check=True); print('after')"
FORWARDING_WRAPPER = """
import signal, subprocess, sys
child = subprocess.Popen([sys.executable, 'case.py'])
signal.signal(signal.SIGTERM, lambda *_: child.terminate())
sys.exit(child.wait())
"""
PY = sys.executable


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "command",
    [
        pytest.param(("sh", "-c", f"{PY} case.py; echo after"), id="sh"),
        pytest.param(("bash", "-c", f"{PY} case.py 2>&1 | tee copy; echo after"), id="pipe"),
        pytest.param(("bash", "-c", f"trap 'echo trapped' TERM; {PY} case.py"), id="shell with a trap"),
        pytest.param(("bash", "-c", f"{PY} case.py & trap 'kill $!; wait $!' TERM; wait $!"), id="shell that passes it on"),
        pytest.param(("bash", "-c", f"bash -c '{PY} case.py; echo after'; echo after"), id="shell in a shell"),
        pytest.param(("timeout", "--foreground", "600", PY, "case.py"), id="timeout"),
        pytest.param(("python", "-c", WRAPPER), id="wrapper"),
        pytest.param(("python", "-c", FORWARDING_WRAPPER), id="wrapper that passes it on"),
        pytest.param(("setsid", "--wait", PY, "case.py"), id="session of its own"),
    ],
)
def test_a_script_saves_behind_whatever_runs_it(tmp_path: Path, command: tuple[str, ...]) -> None:
    async def run() -> tuple[RankReport, str, list[int]]:
        async with ranked(tmp_path, SAVES_ON_SIGTERM, command=command) as one:
            await one.until(lambda: "up" in one.log(0))
            one.ranks.terminate()
            (report,) = await one.all_ended()
            return report, one.log(0), [pid for pid in list_group_processes(one.context.spec.key) if pid not in launcher_pids(one)]

    report, log, left = asyncio.run(run())
    assert "saved after 1 signal" in log
    assert "after\n" not in log.replace("saved after 1 signal\n", "")
    assert (report.signaled_by_us, left) == (True, [])
    if "trap" not in str(command):
        assert (report.exit_code, report.signal) == (0, None)


def launcher_pids(one: Any) -> list[int]:
    """The launcher and what waits beside its ranks."""
    launcher = one.launcher.pid
    return [launcher, *map(int, Path(f"/proc/{launcher}/task/{launcher}/children").read_text().split())]


@pytest.mark.slow
def test_a_helper_that_does_not_end_is_killed_with_the_grace(tmp_path: Path) -> None:
    """And until then its rank has not ended."""
    deaf = f"{PY} -c 'import signal, time; signal.signal(15, signal.SIG_IGN); print(\"up\"); time.sleep(600)'"

    async def run() -> RankReport:
        async with ranked(tmp_path, "", command=("bash", "-c", f"{deaf}; true")) as one:
            await one.until(lambda: "up" in one.log(0))
            one.ranks.terminate()
            await one.until(lambda: len(launcher_pids(one)) == 2)
            await asyncio.sleep(0.3)
            assert one.ranks.reports()[0].ended_at is None
            assert await one.ranks.stop(0) == []
            (report,) = await one.all_ended()
            assert len(list_group_processes(one.context.spec.key)) == len(launcher_pids(one))
            return report

    report = asyncio.run(run())
    assert (report.signal, report.signaled_by_us) == (signal.SIGKILL, True)
