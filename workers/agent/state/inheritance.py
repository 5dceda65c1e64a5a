"""Takes over the snapshots that a lost attempt left on this node.

The agent does this as the job's Unix user. It trusts the files no more than those of its own ranks:
they are verified when they are used.

A folder's *lineage* names the attempt and generation that its snapshots belong to. Besides its own
ranks' snapshots, a node may hold copies and parity for other nodes.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles, read_rank_json, write_atomically
from keepstep.snapshot.formats.slots import discard_newer
from workers.contract.agent_messages import SnapshotLineage
from workers.contract.group_spec import GroupSpec
from workers.replication.copies import drop_newer_copies, store_local_state
from workers.replication.inbox import read_backups
from workers.replication.parity_file import drop_parity
from workers.system.private_files import is_own_folder, remove_own
from workers.system.processes import CLUSTER_MARK, end_group


@dataclass(frozen=True)
class _LineageRecord:
    node_name: str  # several nodes may share one machine
    lineage: SnapshotLineage


class SnapshotInheritance:
    """Inherits snapshots, and records which history the node's snapshots belong to.

    ``lineage``: the generation that wrote the snapshots in ``shm``, and the step that it restored.
    It is None if no rank has restored there.
    """

    def __init__(self, shm: Path, node_name: str) -> None:
        self._shm = shm
        self._node_name = node_name
        self.lineage = self._read_lineage(shm)

    def take_over(self, spec: GroupSpec) -> SnapshotLineage | None:
        """Rename the newest folder of a lost attempt to this agent's, which must be empty.

        Return its lineage, or None if there is none.
        """
        # The server sets ``inherits`` if nodes may have kept snapshots of an earlier attempt.
        if spec.inherits is None or not is_own_folder(self._shm.parent):
            return None
        for lineage, folder in self._list_candidates(spec):
            # Kill what is left of that attempt. ``end_group`` returns the processes that survive.
            # They could still write to the folder, so we skip it if there are any.
            if end_group(folder.name):
                continue
            with contextlib.suppress(OSError):
                _reduce_to_state(folder, lineage)
                folder.rename(self._shm)
                self.lineage = lineage
                return lineage
        return None

    def _list_candidates(self, spec: GroupSpec) -> list[tuple[SnapshotLineage, Path]]:
        """Return this node's folders of earlier attempts with their lineages, newest first."""
        # A node's folder is named JOB.ATTEMPT.INDEX@OWNER.
        node_key, _, owner = self._shm.name.partition("@")
        candidates = []
        for folder in self._shm.parent.glob(f"{spec.job_id}.*@{owner}"):
            if is_own_folder(folder) and _is_of_earlier_attempt(folder, spec.attempt):
                lineage = self._read_lineage(folder)
                if lineage:
                    candidates.append((lineage, folder))
        # Another agent of this job may be on the same machine. So within a generation, the folder
        # with our own ranks comes first. The last sort is stable, and keeps that order.
        index = int(node_key.rpartition(".")[2])
        ranks = spec.ranks_on(index)
        candidates.sort(key=lambda pair: not _has_snapshots(pair[1], ranks))
        return sorted(candidates, key=lambda pair: pair[0].generation, reverse=True)

    def begin(self, attempt: int, generation: int, restored: int) -> None:
        """Record the lineage of a new generation.

        Call it before the ranks restore, once all steps after ``restored`` are gone.
        """
        parent = self.lineage.generation if self.lineage else None
        self.record(SnapshotLineage((attempt, generation), parent, restored))

    def drop(self, ranks: Sequence[int], successor: SnapshotLineage | None) -> None:
        """Remove the snapshots, copies and parity of the steps that a later generation has undone.

        ``successor`` is that generation's lineage, and the undone steps are those after the one
        that it restored. If it restored nothing, remove all state. Call it while no rank runs, and
        after a survey has listed the node's snapshots.
        """
        restored_step = successor.restored if successor else 0
        discard_newer(self._shm, ranks, restored_step)
        drop_newer_copies(self._shm, restored_step)
        drop_parity(self._shm, lambda header: header.step <= restored_step)
        if restored_step:
            return
        # The successor has started from scratch, so the files that describe the state go too.
        files = NodeFiles(self._shm)
        state_patterns = (
            files.snapshot("*", "*"),
            files.sketch("*", "*"),
            files.finished_stage("*"),
            files.replica_digests("*"),
        )
        for pattern in state_patterns:
            for path in self._shm.glob(pattern.name):
                remove_own(path)

    def record(self, lineage: SnapshotLineage | None) -> None:
        """Set ``lineage``, and write it beside the snapshots. If that fails, remove the file."""
        self.lineage = lineage
        file = NodeFiles(self._shm).lineage()
        if lineage is not None:
            record = _LineageRecord(self._node_name, lineage)
            with contextlib.suppress(OSError):
                write_atomically(file, json.dumps(asdict(record)).encode())
                return
        # The file is outdated now. Without it, no later attempt inherits this folder.
        remove_own(file)

    def _read_lineage(self, folder: Path) -> SnapshotLineage | None:
        """Return the lineage that ``folder`` records; None if it has none, or another node's."""
        try:
            record: _LineageRecord = read_rank_json(NodeFiles(folder).lineage(), _LineageRecord)
        except (OSError, ValueError):
            return None
        if _normalize_node_name(record.node_name) != _normalize_node_name(self._node_name):
            return None
        return record.lineage


def _normalize_node_name(node_name: str) -> str:
    """Return the name under which a node recognizes its snapshots.

    The built-in cluster has its own shared memory, and its node local-1 takes the machine's name
    while others can join.
    """
    if CLUSTER_MARK in os.environ and not re.fullmatch(r"local-\d+", node_name):
        return "local-1"
    return node_name


def _has_snapshots(folder: Path, ranks: Sequence[int]) -> bool:
    return any(any(folder.glob(NodeFiles(folder).snapshot(rank, "*").name)) for rank in ranks)


def _is_of_earlier_attempt(folder: Path, attempt: int) -> bool:
    """Return whether a folder belongs to an earlier attempt.

    A late call can create an agent of an attempt that has ended. It must not touch a later one.
    """
    number = folder.name.split(".")[1]
    return number.isdecimal() and int(number) < attempt


def _reduce_to_state(folder: Path, lineage: SnapshotLineage) -> None:
    """Remove all but the training state and the metrics from a lost attempt's folder.

    Links and pipes go too. The snapshots that other nodes had sent to the lost agent's inbox are
    moved to where this node keeps its copies of other nodes' state. Raises OSError.
    """
    files = NodeFiles(folder)
    _attempt, generation = lineage.generation
    # Read the snapshots that other nodes had sent here before we remove the inbox's files.
    received = read_backups(folder, generation)
    files_to_keep = (
        files.snapshot("*", "*"),
        files.parity("*", "*"),
        files.sketch("*", "*"),
        files.finished_stage("*"),
        files.metrics("*"),
        files.replica_digests("*"),
        files.lineage(),
    )
    patterns = [path.name for path in files_to_keep]
    copy_folders = set(filter(is_own_folder, folder.glob(files.copies("*").name)))
    paths = {path for parent in (folder, *copy_folders) for path in parent.iterdir()}
    for path in paths - copy_folders:
        if path.is_symlink() or not path.is_file() or not any(map(path.match, patterns)):
            remove_own(path)
    with contextlib.suppress(OSError):  # shared memory is full
        for header, data in received:
            store_local_state(folder, header, data)
