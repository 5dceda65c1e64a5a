"""Runs a rank's process in place of a launch tool that the job's command has started.

Each rank runs the whole command. As under the real tool, a node's processes start after the lines
before it, all get the same arguments, and the lines after it wait for all of them.

One shell per node would not do: we cannot know beforehand whether a script has such a tool.

So each launch has two barriers for the ranks of a node: one before the process, and one after it. A
rank shows its *arrival* at a barrier in a file, with the barrier's number and its command.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass

from keepstep.common.arguments import stable_words
from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import LAUNCH_VARIABLE, RankConfig, read_environment
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.status_page import StatusPage
from keepstep.run.claim import refuse_launcher
from keepstep.system.process_tree import read_process_state

POLL_S = 0.02
_OTHER_ARGUMENTS = (
    "The ranks of a node gave their launch tools different commands, "
    "but all run that of the first rank. "
    "If each should do other work, start it with python instead, "
    "or set resources.processes_per_node to 1"
)
_SECOND_TOOL = (
    "the command runs two launch tools at the same time, but each one needs all ranks of the job. "
    "Run them one after the other, or as separate jobs"
)
_EACH_RANK = (
    "keepstep: Each rank runs the job's whole command, "
    "and its launch tool starts only that rank's process. "
    'To run another line once per node, write: if [ "$LOCAL_RANK" = 0 ]; then ...; fi'
)


@dataclass(frozen=True)
class _BarrierArrival:
    """The newest barrier that a rank has reached. Each launch has two."""

    generation: int
    barriers: int
    command: list[str]


@contextlib.contextmanager
def exclusive_launch() -> Iterator[None]:
    """Lock out other launch tools of this rank. Raises NestedLauncher if one is running.

    A rank's nth launch waits for the nth launch of the other ranks. Two concurrent launches in one
    rank would have no defined order. A job with a single rank waits for no other, so needs no lock.
    """
    import fcntl  # Windows lacks it, and only jobs get here

    config = read_environment()
    if config.position.world_size == 1:
        yield
        return
    # A launched process may run a tool itself. That one needs another lock than the outer launch,
    # which still holds its own.
    outer_launch = os.environ.get(LAUNCH_VARIABLE, "none")
    path = _node_files(config).launch_lock(
        config.position.rank, config.position.generation, outer_launch
    )
    with open(path, "a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            refuse_launcher(config, _SECOND_TOOL)
        try:
            yield
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # a fork may still have the file open


@exclusive_launch()
def run_rank_process(command: list[str], env: Mapping[str, str]) -> None:
    """Run the command, with torchrun's macro ``${local_rank}`` filled in.

    Raises SystemExit if it fails, and NestedLauncher.
    """
    config = read_environment()
    if config.position.rank == 0 and config.position.local_world_size > 1:
        print(_EACH_RANK, file=sys.stderr, flush=True)
    # This count is equal on all ranks, and tells the launch from earlier ones. The process gets it,
    # so that it uses other keys in the job's store.
    earlier_barriers = _read_arrival(config, config.position.rank).barriers
    requested_command = command
    # Wait at the first barrier, and take the first rank's command. The ranks' own may differ, as
    # with --output_dir out/$(date +%s). Warn only if they differ in more than times, ids and ports.
    command = _wait_for_node(config, requested_command)
    if stable_words(command) != stable_words(requested_command):
        print(f"keepstep: {_OTHER_ARGUMENTS}", file=sys.stderr, flush=True)
        leave_note(
            _node_files(config).shm,
            config.position.rank,
            EventReason.MISCONFIGURED,
            _OTHER_ARGUMENTS,
            _OTHER_ARGUMENTS,
        )
    own_command = [
        word.replace("${local_rank}", str(config.position.local_rank)) for word in command
    ]
    exit_code = subprocess.call(own_command, env={**env, LAUNCH_VARIABLE: str(earlier_barriers)})
    # Kill the whole rank too, or the shell around us would report an error of the script.
    if exit_code == -signal.SIGKILL:
        kill_rank()
    if exit_code:
        if config.position.world_size > 1:
            # Pass the barrier without waiting: the others may wait for us in a collective.
            _arrive(config, command)
        # A negative code is a signal. Report it as a shell does.
        raise SystemExit(exit_code if exit_code > 0 else 128 - exit_code)
    _wait_for_node(config, command)  # the second barrier


def kill_rank() -> None:
    """Kill this rank's whole process group, after its training process has died of SIGKILL.

    Otherwise the shell or launch tool around that process would report a user error, or go on as if
    the training had finished.
    """
    config = read_environment()
    pid = _find_pid(config, config.position.rank)
    if pid:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)


def _wait_for_node(config: RankConfig, command: list[str]) -> list[str]:
    """Wait until all ranks of this node have made the same call.

    Return the command of the first one.
    """
    if config.position.world_size == 1:  # it may run several tools at once
        return command
    barriers = _arrive(config, command)
    first_rank = config.position.rank - config.position.local_rank
    for rank in range(first_rank, first_rank + config.position.local_world_size):
        while not _has_ended(config, rank) and _read_arrival(config, rank).barriers < barriers:
            time.sleep(POLL_S)
        # Read again, because the rank may have arrived just before it ended.
        if _read_arrival(config, rank).barriers < barriers:
            refuse_launcher(
                config,
                f"rank {rank} has ended, but this rank's launch tool waits for it. "
                "Run the tool in every rank",
            )
    return _read_arrival(config, first_rank).command


def _arrive(config: RankConfig, command: list[str]) -> int:
    """Show the other ranks that this one has reached the next barrier. Return its number."""
    rank = config.position.rank
    arrival = _BarrierArrival(
        config.position.generation, _read_arrival(config, rank).barriers + 1, command
    )
    write_atomically(_node_files(config).launch(rank), json.dumps(asdict(arrival)).encode())
    return arrival.barriers


def _read_arrival(config: RankConfig, rank: int) -> _BarrierArrival:
    """Return the newest barrier that a rank has reached in this generation. It may be number 0."""
    with contextlib.suppress(FileNotFoundError):
        arrival = _BarrierArrival(**json.loads(_node_files(config).launch(rank).read_text()))
        if arrival.generation == config.position.generation:
            return arrival
    return _BarrierArrival(config.position.generation, barriers=0, command=[])


def _has_ended(config: RankConfig, rank: int) -> bool:
    pid = _find_pid(config, rank)
    return pid is not None and read_process_state(pid) is None


def _find_pid(config: RankConfig, rank: int) -> int | None:
    """Return the first process of a rank on this node.

    None if it has not started in this generation.
    """
    with (
        contextlib.suppress(OSError, ValueError),
        contextlib.closing(StatusPage.open(_node_files(config).status_page(rank))) as page,
    ):
        status = page.read()
        if status.generation == config.position.generation:
            return status.pid
    return None


def _node_files(config: RankConfig) -> NodeFiles:
    assert config.shm is not None
    return NodeFiles(config.shm)
