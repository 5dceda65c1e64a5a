"""Keeps the coordinator's state for its successor.

The newest state wins, in whatever order calls arrive. The file is written atomically; an unreadable
one is ignored. An isolated job can write to it, and a forged state could lead a coordinator to the
agents of other jobs. So it is signed there.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from keepstep.protocol.node_files import NodeFiles, write_atomically
from workers.contract.messages import NodePlace
from workers.policy.model.saved_group import SavedGroup, StateStamp


@dataclass(frozen=True)
class CoordinatorBackup:
    """What a node keeps for the next coordinator, and for its own next agent.

    ``stamp``: of the newest state that this node has heard of.
    ``nodes``: the active nodes that its agent has adopted.
    """

    state: SavedGroup | None = None
    stamp: StateStamp = (0, 0)
    nodes: tuple[NodePlace, ...] = ()

    def after(self, state: SavedGroup | StateStamp) -> CoordinatorBackup:
        """Return what is kept once ``state`` has arrived: this object, if nothing changes."""
        if not isinstance(state, SavedGroup):
            return replace(self, stamp=state) if state > self.stamp else self
        newer = self.state is None or state.stamp > self.state.stamp
        return replace(self, state=state, stamp=max(state.stamp, self.stamp)) if newer else self


_KEPT = TypeAdapter(CoordinatorBackup)


class StateKeeper:
    """Holds the state in memory, and in a file in case coordinator and agent die together."""

    def __init__(self, shm: Path, key: bytes = b"") -> None:
        self._key = key
        self._file = NodeFiles(shm).coordinator_state()
        self.kept = self._read()
        self._written = self.kept

    def update(self, state: SavedGroup | StateStamp) -> None:
        self.kept = self.kept.after(state)

    def adopt(self, nodes: tuple[NodePlace, ...]) -> None:
        self.kept = replace(self.kept, nodes=nodes)

    def forget_file(self) -> None:
        """Count the file as ``behind``, because it may have been removed."""
        self._written = CoordinatorBackup()

    @property
    def behind(self) -> bool:
        """Return whether the file lacks the newest state."""
        return self.kept is not self._written

    def write(self) -> None:
        """Write the newest state to the file.

        Raises OSError, and does not try again with the same state.
        """
        kept = self.kept
        self._written = kept
        data = _KEPT.dump_json(kept)
        write_atomically(self._file, self._signature(data) + data)

    def _read(self) -> CoordinatorBackup:
        try:
            signed = self._file.read_bytes()
            signature_size = len(self._signature(b""))
            data = signed[signature_size:]
            if not hmac.compare_digest(signed[:signature_size], self._signature(data)):
                return CoordinatorBackup()
            return _KEPT.validate_json(data)
        except (OSError, ValidationError):
            return CoordinatorBackup()

    def _signature(self, data: bytes) -> bytes:
        return hmac.digest(self._key, data, "sha256") if self._key else b""
