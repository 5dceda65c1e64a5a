"""The nodes of a launch find each other through the shared folder, which only their user can read.

Each further node keeps a file with a random name there, and the first node answers in a file of
that name: with how to join, and at last with the exit code. So no answer can be an old one.
The file `first` names the heartbeat of the launch that has these nodes. Others leave them alone.
"""

import hashlib
import json
import math
import secrets
import signal
import socket
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from api.cli.launch.allocation import Allocation, SlurmJob, find_slurm_job
from api.cli.launch.node import LaunchNode
from api.cli.launch.stopping import UNAVAILABLE, read_signal, requeue_without
from api.cli.launch.terminal import Interrupted, pause, say, wait_for_signal
from keepstep.client.errors import BadInput
from keepstep.client.run_folders import FRESH_S, LEASE_S, RunFolder
from keepstep.protocol.node_files import write_atomically
from keepstep.system.nfs import revalidate
from orchestrator.cluster.existing_cluster import check_reachable
from orchestrator.errors import Unavailable
from workers.system.caller import Caller

POLL_S = 0.25
JOIN_S = 900.0  # for a node to appear, or to be replaced
LAST_CALL_S = 30.0  # for further nodes, once there are enough
TWIN_S = 2.0  # until a living node must have touched its file
FIRST = "first"


def _locate(runs_folder: Path, allocation: Allocation) -> Path:
    return runs_folder / ".nodes" / hashlib.sha256(allocation.group.encode()).hexdigest()[:16]


class Peers:
    """The first node's view of the others."""

    def __init__(self, runs_folder: Path, allocation: Allocation) -> None:
        self._runs_folder = runs_folder
        self._folder = _locate(runs_folder, allocation)
        self._allocation = allocation
        self._answer: dict[str, Any] = {}
        self._answered: set[Path] = set()
        self._has_waited = False
        self._heartbeat = ""

    def claim(self, heartbeat: str) -> None:
        """Take the nodes for the launch with this heartbeat, which has its run. Raises BadInput."""
        if not self._allocation.group:
            return
        if self._belong_to_other():
            raise BadInput(
                "another launch of this script is running with the same endpoint; "
                "stop it first, or give this one a --name on all its nodes"
            )
        self._folder.mkdir(parents=True, exist_ok=True)
        write_atomically(self._folder / FIRST, heartbeat.encode())
        self._heartbeat = heartbeat
        self._drop_requests()

    def _belong_to_other(self) -> bool:
        with suppress(OSError):  # there is none, or it has ended
            heartbeat = revalidate(self._folder / FIRST).read_text()
            beat_at = revalidate(self._runs_folder / heartbeat).stat().st_mtime
            return heartbeat != self._heartbeat and time.time() - beat_at < FRESH_S
        return False

    def _drop_requests(self) -> None:
        for stale in self._list_requests():  # living nodes make theirs again
            stale.unlink(missing_ok=True)

    def _list_requests(self) -> set[Path]:
        return set(revalidate(self._folder).glob("*.request")) if self._allocation.group else set()

    def answer(self, **answer: Any) -> None:
        """Give all nodes a new answer, or else give the last one to those that lack it."""
        if answer:
            self._answer = answer
            self._answered.clear()
        for request in self._list_requests() - self._answered:
            with suppress(OSError):  # the next call tries again
                data = json.dumps(self._answer).encode()
                write_atomically(request.with_suffix(".answer"), data, mode=0o600)
                self._answered.add(request)

    def dismiss(self, exit_code: int) -> None:
        """Give all nodes the exit code, also those that are yet to come."""
        if self._belong_to_other():
            return
        must_wait = not self._has_waited and exit_code < 128
        with suppress(OSError):
            (self._folder / FIRST).unlink(missing_ok=True)
            if must_wait and not self._heartbeat:
                self._drop_requests()
        self.answer(exit_code=exit_code)
        if must_wait:
            with suppress(Interrupted):
                self.wait()

    def wait(self) -> int:
        """Wait for the other nodes, and return how many have come. Raises Interrupted."""
        self._has_waited = True
        deadline = time.monotonic() + JOIN_S
        tell_at = time.monotonic() + LAST_CALL_S
        self.answer()
        while (count := 1 + len(self._answered)) < self._allocation.count:
            if count >= self._allocation.min_nodes:
                deadline = min(deadline, time.monotonic() + LAST_CALL_S)
            if time.monotonic() > deadline:
                break
            if time.monotonic() > tell_at:
                tell_at = math.inf
                say(f"waiting for nodes: {count} of {self._allocation.count} see {self._folder}")
            pause(POLL_S)
            if self._belong_to_other():
                break
            self.answer()
        return count


def follow_first_node(runs_folder: Path, allocation: Allocation, caller: Caller) -> int:
    """Serve as a further node until the launch is over, and return its exit code.

    Raises Interrupted, BadInput, Unavailable.
    """
    folder = _locate(runs_folder, allocation)
    place = socket.gethostname() if allocation.index is None else str(allocation.index)
    if not allocation.id:  # a scheduler starts a node again only to replace it
        _refuse_twin(folder, place)
    request = folder / f"{place}+{secrets.token_hex(8)}.request"
    answer_file = request.with_suffix(".answer")
    answer: dict[str, Any] = {}
    node = None
    beat_at = 0.0
    # Under Slurm, no other first node will come.
    patience_s = LEASE_S if find_slurm_job() else JOIN_S
    deadline = time.monotonic() + JOIN_S
    try:
        # Either sign of life may be missing alone, if the storage or our network is away.
        while time.monotonic() < deadline or _is_reachable(answer):
            previous, previous_beat_at = answer, beat_at
            with suppress(OSError):  # there is no answer yet, or the storage is away
                request.parent.mkdir(parents=True, exist_ok=True)
                request.touch()
                answer = json.loads(revalidate(answer_file).read_bytes())
            if "exit_code" in answer:
                return int(answer["exit_code"])
            if node and (node.problem or answer != previous):
                node.close()
                node = None
            node = node or _join(answer, caller)
            with suppress(KeyError, OSError):
                beat_at = revalidate(runs_folder / answer["heartbeat"]).stat().st_mtime
            if beat_at != previous_beat_at:
                deadline = time.monotonic() + patience_s
            if number := wait_for_signal(POLL_S):
                _leave(node, number)
    finally:
        if node:
            node.close()
        with suppress(OSError):
            request.unlink(missing_ok=True)
            answer_file.unlink(missing_ok=True)
            request.parent.rmdir()
    # With --no-kill, Slurm would keep a job running that has lost its batch script.
    if find_slurm_job() and (answer or SlurmJob(find_slurm_job()).has_lost_nodes()):
        say("the first node is lost")
        requeue_without([answer["name"]] if answer else [], _count_stalled(runs_folder, answer))
        return UNAVAILABLE
    raise Unavailable(
        f"the first node does not answer. Start it too, and share {runs_folder} among all nodes"
    )


def _count_stalled(runs_folder: Path, answer: dict[str, Any]) -> int:
    with suppress(KeyError, IndexError, OSError):
        record = RunFolder(runs_folder / Path(answer["heartbeat"]).parts[0]).read_records()[-1]
        return record.stalled_launches if record.allocation == find_slurm_job() else 0
    return 0


def _refuse_twin(folder: Path, place: str) -> None:
    """Raise BadInput if this node already serves the launch: then we belong to a refused one."""
    for twin in list(revalidate(folder).glob(f"{place}+*.request")):
        with suppress(OSError):  # it has left
            touched_at = revalidate(twin).stat().st_mtime
            pause(TWIN_S)
            if revalidate(twin).stat().st_mtime != touched_at:
                raise BadInput(
                    f"this launch is still running on node {place}; "
                    "stop it first, or start another one with --name"
                )


def _is_reachable(answer: dict[str, Any]) -> bool:
    try:
        check_reachable(answer["head"])
    except KeyError, Unavailable:
        return False
    return True


def _join(answer: dict[str, Any], caller: Caller) -> LaunchNode | None:
    if not _is_reachable(answer):
        return None
    caller = replace(caller, variables=caller.variables | answer["variables"])
    host = answer["head"].rpartition(":")[0]
    return LaunchNode(caller, answer["token"], host, answer["head"], state_dir=None)


def _leave(node: LaunchNode | None, number: int) -> None:
    """Let the job save or move, and raise Interrupted."""
    if node:
        node.drain(read_signal(number).seconds)
        while not node.problem and wait_for_signal(POLL_S) != signal.SIGINT:
            pass
    raise Interrupted(number)
