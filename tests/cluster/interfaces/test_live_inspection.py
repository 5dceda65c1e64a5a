"""`keepstep run`, `stacks` and `exec`, from the command line to the ranks of a real job."""

import os
import signal
import subprocess
import termios
from pathlib import Path

import pytest

from keepstep import Client
from keepstep.client.errors import ApiError
from keepstep.system.process_tree import read_process_state
from tests.cluster.conftest import KEEPSTEP, Server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
SECRET = "a-very-secret-value"


def assert_a_shell_works(command: list[str]) -> None:
    ours, its = os.openpty()
    termios.tcsetwinsize(ours, (30, 100))
    before, shown = termios.tcgetattr(its), b""
    with subprocess.Popen(["setsid", "--ctty", *command], stdin=its, stdout=its, stderr=its) as shell:
        for keys, expected in ((b"stty size\n", b"30 100"), (b"sh -c 'while sleep 0.1; do stty size; done'\n", b"40 120")):
            os.write(ours, keys)
            while expected not in shown:
                shown += os.read(ours, 4096)
            termios.tcsetwinsize(ours, (40, 120))
        os.write(ours, b"\x03exit 9\n")
    assert (shell.returncode, termios.tcgetattr(its)) == (9, before)
    os.close(ours)
    os.close(its)


def assert_ctrl_c_interrupts_and_then_kills(command: list[str]) -> None:
    stubborn = "trap 'echo interrupted' INT; echo $$; while :; do sleep 0.1; done"
    with subprocess.Popen([*command, "--", "sh", "-c", stubborn], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as client:
        assert client.stdout is not None
        pid = int(client.stdout.readline())
        client.send_signal(signal.SIGINT)
        assert client.stdout.readline() == b"interrupted\n"
        client.send_signal(signal.SIGINT)
        assert client.wait() == 128 + signal.SIGINT
    wait_for("the end of the command", lambda: read_process_state(pid) is None)


def test_a_job_without_a_file_can_be_inspected(server: Server, tmp_path: Path) -> None:
    def keepstep(verb: str, *arguments: str) -> list[str]:
        return [str(KEEPSTEP), *verb.split(), "--state-dir", str(server.state_dir), *arguments]

    (tmp_path / "waits.py").write_text("import time\nprint('waiting'); time.sleep(600)\n")
    run = keepstep("run", "-d", "--nodes", "2", "--set", f"secrets.KEY={SECRET}", "--", "python waits.py")
    job, client = subprocess.check_output(run, cwd=tmp_path, text=True).strip(), Client(state_dir=server.state_dir)
    try:
        wait_for("both ranks", lambda: client.get(job)["state"] == "RUNNING" and client.logs(job).count("waiting") == 2)
        assert (
            subprocess.check_output(keepstep("job stacks", "waits"), text=True) == "ranks 0-1\n  main thread\n    <module> (waits.py:2)\n"
        )
        command = keepstep("job exec", job, "--rank", "1", "--", "sh", "-c", f"cat; echo $RANK $KEY >&2; exit 7 # {SECRET}")
        done = subprocess.run(command, input=bytes(range(256)) * 1000, capture_output=True, check=False)
        assert (done.returncode, done.stderr, done.stdout == bytes(range(256)) * 1000) == (7, b"1 ***\n", True)
        assert_a_shell_works(keepstep("job exec", job))
        assert [event["message"] for event in client.events(job) if event["reason"] == "Requested"] == [
            "a user ran a command beside rank 1: sh -c 'cat; echo $RANK $KEY >&2; exit 7 # ***'",
            "a user opened a shell beside rank 0",
        ]
        assert_ctrl_c_interrupts_and_then_kills(keepstep("job exec", job))
        with pytest.raises(ApiError, match="has ranks 0 to 1"):
            client.exec(job, rank=2)
        assert client.incidents(job) == []
        with client.exec(job, ["sh", "-c", "echo $$ > pid; echo; exec sleep 600"]) as running:
            output = running.output()
            next(output)
            pid = int(next(server.storage.glob(f"jobs/{job}/work/pid")).read_text())
            client.cancel(job, force=True)
            client.wait(job)
            assert read_process_state(pid) in (None, "Z")
            with pytest.raises(ApiError, match="the job has stopped"):
                next(output)
    finally:
        client.cancel(job, force=True)
        client.wait(job)
