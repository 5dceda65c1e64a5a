"""The launcher reports on its ranks. None of its descendants outlives a kill, its socket or the launcher itself."""

import os
import signal
from collections.abc import Callable

import pytest

from keepstep.protocol.messages import MESSAGE_BYTES, Kill, Killed, LauncherReport, decode_message, encode_message
from keepstep.system.process_tree import read_process_state
from tests.keepstep.launcher.launcher_process import LauncherProcess, is_alive, wait_end, wait_stop
from workers.policy.diagnosis.verdict import DRILL_EXIT_CODE

NOTHING_ELSE_OPEN = "['log-', 'log-', 'null']"


def test_the_signal_of_the_exit_drill_is_an_exit_code(launcher: LauncherProcess) -> None:
    number, pid = launcher.start("sleep")
    assert launcher.first_line(number) == "up"
    os.kill(pid, signal.SIGRTMIN + 1)
    assert launcher.wait_for_exit(number) == DRILL_EXIT_CODE


def test_children_end_with_their_rank(launcher: LauncherProcess) -> None:
    number, _ = launcher.start("child")
    child = int(launcher.first_line(number))
    assert launcher.wait_for_exit(number) == 0
    assert wait_end(child)


def test_kill_ends_ranks_and_daemons_and_the_launcher_goes_on(launcher: LauncherProcess) -> None:
    first, pid = launcher.start("sleep")
    second, parent = launcher.start("daemon")
    daemon = int(launcher.first_line(second))
    assert launcher.first_line(first) == "up"
    assert is_alive(daemon)
    os.kill(parent, signal.SIGSTOP)
    launcher.kill()
    assert [read_process_state(p) for p in (pid, parent, daemon)] == [None, None, None]
    assert launcher.run("three") == (3, "")


def test_a_stopped_standby_is_killed_but_a_stopped_rank_is_not(launcher: LauncherProcess) -> None:
    number, rank = launcher.start("sleep")
    standby = launcher.wait_for_standby(rank)
    os.kill(rank, signal.SIGSTOP)
    os.kill(standby, signal.SIGSTOP)
    assert wait_end(standby)
    assert wait_stop(rank)
    os.kill(rank, signal.SIGKILL)
    assert launcher.wait_for_exit(number) == -signal.SIGKILL


def test_every_killed_rank_is_reported_before_the_answer(launcher: LauncherProcess) -> None:
    pids = dict(launcher.start("sleep") for _ in range(3))
    launcher.link.send(encode_message(Kill(5)))
    heard = [decode_message(launcher.link.recv(MESSAGE_BYTES), LauncherReport) for _ in range(4)]
    assert {m.rank: (m.pid, m.code) for m in heard[:3]} == {number: (pid, -9) for number, pid in pids.items()}
    assert heard[3] == Killed(5, [])


def test_no_zombies_are_left(launcher: LauncherProcess) -> None:
    launcher.run("zombies")
    launcher.kill()
    assert [pid for pid in launcher.children() if read_process_state(pid) == "Z"] == []


def test_a_standby_becomes_the_next_rank(launcher: LauncherProcess) -> None:
    number, pid = launcher.start("fds")
    assert launcher.first_line(number) == NOTHING_ELSE_OPEN
    standby = launcher.wait_for_standby(pid)
    launcher.kill()
    assert launcher.children() == [standby]
    number, pid = launcher.start("fds")
    assert pid == standby
    assert launcher.first_line(number) == NOTHING_ELSE_OPEN
    assert (os.getsid(pid), os.getpgid(pid)) == (pid, pid)
    os.kill(pid, signal.SIGKILL)
    assert launcher.wait_for_exit(number) == -signal.SIGKILL


def test_a_standby_that_was_killed_is_not_missed(launcher: LauncherProcess) -> None:
    number, pid = launcher.start("sleep")
    assert launcher.first_line(number) == "up"
    standby = launcher.wait_for_standby(pid)
    os.kill(standby, signal.SIGKILL)
    assert wait_end(standby)
    assert launcher.run("three") == (3, "")
    assert is_alive(pid)


@pytest.mark.slow
def test_ranks_and_standbys_end_with_the_launcher(launch: Callable[[list[str]], LauncherProcess]) -> None:
    for end in (LauncherProcess.close, lambda one: one.process.kill()):
        launcher = launch(["python", "case.py"])
        number, pid = launcher.start("sleep")
        assert launcher.first_line(number) == "up"
        standby = launcher.wait_for_standby(pid)
        end(launcher)
        assert wait_end(standby)
        assert wait_end(pid)


def test_the_launcher_has_one_thread(launcher: LauncherProcess) -> None:
    """More would make a fork unsafe."""
    assert len(os.listdir(f"/proc/{launcher.process.pid}/task")) == 1


def test_the_end_of_the_socket_ends_all(launch: Callable[[list[str]], LauncherProcess]) -> None:
    launcher = launch(["python", "case.py"])
    number, pid = launcher.start("daemon")
    daemon = int(launcher.first_line(number))
    launcher.close()
    assert launcher.process.returncode == 0
    assert (is_alive(pid), is_alive(daemon)) == (False, False)
