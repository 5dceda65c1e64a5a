"""Decide which processes of a rank get SIGTERM, and when the rank has ended.

The rank's command may be a shell, a pipeline or a wrapper around the training program.
- Each process gets at most one SIGTERM from us.
- A program's child processes are its own business until it ends. So data loader workers stay alive
  while it saves.
- A rank has ended when none of its processes is left.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass, field

from keepstep.system.process_tree import (
    list_descendants,
    read_process_stat,
    read_process_state,
    send_signal,
)

SHELLS = ("sh", "bash", "dash", "ash", "zsh", "ksh", "mksh", "fish", "busybox")
# A process that reads from a pipe gets a second to end by itself after the last writer has ended.
READER_POLLS = 20
_SIGTERM_EXIT_CODES = (-signal.SIGTERM, 128 + signal.SIGTERM)
_NOT_EXECUTED = 0x40  # PF_FORKNOEXEC among the flags in /proc/<pid>/stat
# Shells make background commands ignore both.
_BACKGROUND_SIGNAL_MASK = 1 << (signal.SIGINT - 1) | 1 << (signal.SIGQUIT - 1)


@dataclass(frozen=True)
class ProcessTreeEntry:
    """The facts about a process that decide when it gets SIGTERM.

    ``forked``: runs its parent's program.
    ``background``: a shell started it and did not wait.
    ``input_pipe``, ``output_pipes``: pipes at stdin, stdout, stderr.
    """

    pid: int
    parent: int
    command: bytes
    forked: bool = False
    background: bool = False
    input_pipe: str | None = None
    output_pipes: frozenset[str] = frozenset()

    @property
    def is_shell(self) -> bool:
        program = os.path.basename(self.command.split(b"\0", 1)[0])
        return program.lstrip(b"-").decode(errors="replace") in SHELLS

    @property
    def is_helper(self) -> bool:
        """Whether it works for the program that started it, like a data loader worker."""
        return not self.is_shell and (self.forked or b"multiprocessing" in self.command)


def pids_to_signal(
    roots: Iterable[int], tree: Mapping[int, ProcessTreeEntry], signaled: Container[int]
) -> list[int]:
    """Return the processes that need SIGTERM now.

    ``roots`` are the processes whose parents are gone. ``signaled`` have already got it.
    """
    pids = []
    queue = list(roots)
    while queue:
        process = tree.get(queue.pop(0))
        if process is None:
            continue
        others = (other for other in tree.values() if other.pid != process.pid)
        has_living_writer = any(process.input_pipe in other.output_pipes for other in others)
        if has_living_writer:
            # This process reads a pipe, as `tee` does. It must still receive the writer's last
            # output, and ends by itself afterwards.
            continue
        if process.pid not in signaled:
            pids.append(process.pid)
        elif process.is_shell:
            # This shell has survived SIGTERM, so it has a trap. A trap runs only after the shell's
            # foreground command has ended, so we signal that command too. Background commands do
            # not delay the trap, so we leave them to it.
            queue += [
                other.pid
                for other in tree.values()
                if other.parent == process.pid and not other.background
            ]
    return pids


@dataclass
class RankTermination:
    """The termination of one rank, whose first process is ``root``."""

    root: int
    stop_signal: int = signal.SIGTERM  # for programs in the foreground; others would ignore SIGINT
    root_exit_code: int | None = None  # exit code of the root, once it has ended
    signaled: set[int] = field(default_factory=set)
    # Exit codes of other signaled processes.
    other_exit_codes: list[int] = field(default_factory=list)
    # By pid: for how many polls we have spared a process that reads from a pipe without writers.
    reader_poll_counts: dict[int, int] = field(default_factory=dict)

    def advance(self, orphans: Collection[int]) -> bool:
        """Signal the processes that need it now. Returns False once nothing of the rank is left.

        ``orphans``: the rank's processes whose parents have ended. An orphan counts until its exit
        code is known, even if it has ended.
        """
        # Each living process without a parent in the rank is the root of a tree. Read those trees.
        unreaped = [self.root, *orphans] if self.root_exit_code is None else list(orphans)
        roots = [pid for pid in unreaped if read_process_state(pid) not in (None, "Z")]
        pids = (pid for root_pid in roots for pid in (root_pid, *list_descendants(root_pid)))
        tree = {process.pid: process for process in map(read_process, pids) if process is not None}
        # Helpers, such as data loader workers, get no SIGTERM, because a program may need them
        # while it saves.
        helpers = [pid for pid in roots if pid != self.root and pid in tree and tree[pid].is_helper]
        programs = [pid for pid in roots if pid not in helpers]
        # Kill the helpers once no program is left that they could work for. A reader of a pipe,
        # such as `tee`, does not count as one.
        if all(pid in tree and tree[pid].input_pipe for pid in programs):
            for pid in helpers:
                send_signal(pid, signal.SIGKILL)
        for pid in pids_to_signal(programs, tree, self.signaled):
            # The writers of this process's pipe have ended, so give it some polls to end by itself.
            if (
                tree[pid].input_pipe is not None
                and self.reader_poll_counts.setdefault(pid, 0) < READER_POLLS
            ):
                self.reader_poll_counts[pid] += 1
                continue
            self.signaled.add(pid)
            is_in_foreground = not (tree[pid].is_shell or tree[pid].background)
            send_signal(pid, self.stop_signal if is_in_foreground else signal.SIGTERM)
        return self.root_exit_code is None or bool(orphans)

    def child_ended(self, pid: int, code: int) -> None:
        """Record the exit code of a child of the launcher."""
        if pid == self.root:
            self.root_exit_code = code
        elif pid in self.signaled:
            self.other_exit_codes.append(code)

    def exit_code(self) -> int:
        """Return the rank's exit code, which is usually that of its first process.

        If SIGTERM has simply killed that process, as it does a shell, the programs that it started
        know better how the rank has ended. Then return their first failure, or 0. Those that
        SIGTERM has killed too do not count.
        """
        assert self.root_exit_code is not None
        deliberate_codes = [
            code for code in self.other_exit_codes if code not in _SIGTERM_EXIT_CODES
        ]
        if self.root_exit_code not in _SIGTERM_EXIT_CODES or not deliberate_codes:
            return self.root_exit_code
        failures = [code for code in deliberate_codes if code != 0]
        return failures[0] if failures else 0


def read_process(pid: int) -> ProcessTreeEntry | None:
    """Return a process's facts from /proc; None if it has ended."""
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            command = file.read()
        # The kernel sets this flag on a process that has forked, but has not called exec.
        forked = bool(read_process_stat(pid).flags & _NOT_EXECUTED)
        with open(f"/proc/{pid}/status") as file:
            status = dict(line.split(":", 1) for line in file)
    except OSError:
        return None
    # The pipes at stdin, stdout and stderr, where there are any.
    input_pipe, *output_pipes = (_pipe_name(pid, fd) for fd in range(3))
    # A shell makes its background commands ignore SIGINT and SIGQUIT, which gives them away.
    ignored = int(status["SigIgn"], 16)
    background = ignored & _BACKGROUND_SIGNAL_MASK == _BACKGROUND_SIGNAL_MASK
    return ProcessTreeEntry(
        pid,
        int(status["PPid"]),
        command,
        forked,
        background,
        # Ranks inherit our stdin, which is no part of a pipeline of theirs.
        None if input_pipe == _pipe_name(os.getpid(), 0) else input_pipe,
        frozenset(filter(None, output_pipes)),
    )


def _pipe_name(pid: int, fd: int) -> str | None:
    with contextlib.suppress(OSError):
        target = os.readlink(f"/proc/{pid}/fd/{fd}")
        return target if target.startswith("pipe:") else None
    return None
