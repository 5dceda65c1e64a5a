"""Keeps the coordinator's state for its successor.

A state's *stamp* is its version: the coordinator's term and a sequence number. The newest state
wins, in whatever order calls arrive. The file is written atomically; an unreadable one is ignored.
A job with its own Unix user can write to the file, and a forged state could lead a coordinator to
the agents of other jobs. So the file of such a job is signed.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from keepstep.protocol.node_files import (
    NodeFiles,
    open_job_file,
    write_atomically,
)
from workers.contract.messages import NodePlace
from workers.policy.model.saved_group import SavedGroup, StateStamp


@dataclass(frozen=True)
class CoordinatorBackup:
    """What a node keeps for the next coordinator, and for its own next agent.

    ``state``: the newest whole state that this node has received.
    ``stamp``: the stamp of the newest state that it has heard of, which may be newer than that.
    ``nodes``: the active nodes that its agent has adopted.
    """

    state: SavedGroup | None = None
    stamp: StateStamp = (0, 0)
    nodes: tuple[NodePlace, ...] = ()

    def after(self, state: SavedGroup | StateStamp) -> CoordinatorBackup:
        """Return the backup after a state, or only its stamp, has arrived.

        If it is not newer than what we have, return this very object.
        """
        if not isinstance(state, SavedGroup):
            return replace(self, stamp=state) if state > self.stamp else self
        if self.state is None or state.stamp > self.state.stamp:
            return replace(self, state=state, stamp=max(state.stamp, self.stamp))
        return self


_BACKUP_CODEC = TypeAdapter(CoordinatorBackup)


class StateKeeper:
    """Holds the state in memory, and in a file in case coordinator and agent die together."""

    def __init__(self, shm: Path, key: bytes = b"") -> None:
        self._signing_key = key
        self._file = NodeFiles(shm).coordinator_state()
        self.kept = self._read()
        self._last_written = self.kept

    def update(self, state: SavedGroup | StateStamp) -> None:
        self.kept = self.kept.after(state)

    def adopt(self, nodes: tuple[NodePlace, ...]) -> None:
        self.kept = replace(self.kept, nodes=nodes)

    def forget_file(self) -> None:
        """Count the file as ``is_file_outdated``, because it may have been removed."""
        self._last_written = CoordinatorBackup()

    @property
    def is_file_outdated(self) -> bool:
        """Return whether the file lacks the newest state."""
        return self.kept is not self._last_written

    def write(self) -> None:
        """Write the newest state to the file.

        Raises OSError, and does not try again with the same state.
        """
        kept = self.kept
        self._last_written = kept
        data = _BACKUP_CODEC.dump_json(kept)
        write_atomically(self._file, self._sign(data) + data)

    def _read(self) -> CoordinatorBackup:
        """Return the backup in the file, or an empty one if that is missing, damaged or forged."""
        try:
            with open(self._file, "rb", opener=open_job_file) as file:
                signed = file.read()
            # The file begins with the signature. Without a signing key, that is empty.
            signature_size = len(self._sign(b""))
            data = signed[signature_size:]
            if not hmac.compare_digest(signed[:signature_size], self._sign(data)):
                return CoordinatorBackup()
            return _BACKUP_CODEC.validate_json(data)
        except (OSError, ValidationError):
            return CoordinatorBackup()

    def _sign(self, data: bytes) -> bytes:
        return hmac.digest(self._signing_key, data, "sha256") if self._signing_key else b""
