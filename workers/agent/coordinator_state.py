"""Keep the coordinator's state for its successor: in the agent's memory, and in a file in case coordinator and agent die together.

The newest state wins, in whatever order calls arrive. The file is written atomically; an unreadable one is ignored.
"""

from __future__ import annotations

from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from keepstep.protocol.node_files import NodeFiles, write_whole
from workers.policy.group import SavedGroup

_KEPT = TypeAdapter(SavedGroup)


class StateKeeper:
    def __init__(self, shm: Path) -> None:
        self._file = NodeFiles(shm).coordinator_state()
        self.newest = self._written = self._read()

    def update(self, state: SavedGroup) -> None:
        if self.newest is None or (state.term, state.sequence) > (self.newest.term, self.newest.sequence):
            self.newest = state

    @property
    def behind(self) -> bool:
        """Return whether the file lacks the newest state."""
        return self.newest is not self._written

    def write(self) -> None:
        """Write the newest state to the file. Raises OSError, and does not try again with the same state."""
        state = self._written = self.newest
        if state is None:
            return
        write_whole(self._file, _KEPT.dump_json(state))

    def _read(self) -> SavedGroup | None:
        try:
            return _KEPT.validate_json(self._file.read_bytes())
        except (OSError, ValidationError):
            return None
