"""Notices when a script has saved a checkpoint of its own from which a restart could go on."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time

from keepstep.protocol.node_files import NodeFiles
from workers.agent.node_context import NodeContext
from workers.agent.ranks.processes import RankProcesses
from workers.files.script_checkpoints import ScriptCheckpoints
from workers.system.background import run_in_thread

# A checkpoint is complete if it stays unchanged for a pause. Long starts suggest large, slow saves.
PAUSE_SHARE = 0.05  # of the time since the launch
SHORTEST_PAUSE_S = 0.2
LONGEST_PAUSE_S = 30.0
LATER_STEPS = 3  # after the checkpoint, so that a restart repeats an update


class CheckpointWatch:
    """Watches the checkpoints of the running generation, on the node of rank 0."""

    def __init__(self, context: NodeContext, ranks: RankProcesses) -> None:
        self._context = context
        self._ranks = ranks

    async def wait_for_checkpoint(self) -> int | None:
        """Wait until the script has trained, saved a whole checkpoint, and trained on.

        Without visible steps, only a second checkpoint shows that. Return the lowest number in the
        names of the new ones, or None if they have none.
        """
        started_at = time.monotonic()
        untrained = await self._list_matches()
        has_stepped = False
        step_by_checkpoint: dict[str, int] = {}  # when we first saw it
        whole: set[str] = set()
        numbers: set[int | None] = set()
        while True:
            pause_s = PAUSE_SHARE * (time.monotonic() - started_at)
            await asyncio.sleep(min(max(SHORTEST_PAUSE_S, pause_s), LONGEST_PAUSE_S))
            matches = await self._list_matches()
            step = self._read_step()
            if step and not has_stepped:  # these may hold the state from before the first step
                untrained |= matches
                has_stepped = True
                numbers.clear()
            by_trainer = self._list_trainer_checkpoints()  # marked when they are whole
            new = (matches.keys() - untrained.keys()) | by_trainer
            numbers |= {matches.get(key) for key in new}
            unchanged = new & step_by_checkpoint.keys()
            whole |= unchanged
            is_followed = any(step >= step_by_checkpoint[key] + LATER_STEPS for key in unchanged)
            if is_followed or (not step and (by_trainer or len(whole) > 1)):
                return min((number for number in numbers if number is not None), default=None)
            step_by_checkpoint = {key: step_by_checkpoint.get(key, step) for key in new}

    async def _list_matches(self) -> dict[str, int | None]:
        """Return the numbers of what matches ``restart.resume.when``, by fingerprint."""
        spec = self._context.spec
        if spec.restart.resume is None:
            return {}
        checkpoints = ScriptCheckpoints(
            self._context.home, spec.restart.resume, not spec.in_container
        )
        with contextlib.suppress(OSError):  # the script has just deleted one, or storage fails
            matches = await run_in_thread(checkpoints.list_newest_first, lambda: None)
            return {match.fingerprint: match.number for match in matches}
        return {}

    def _list_trainer_checkpoints(self) -> set[str]:
        mark = NodeFiles(self._context.shm).trainer_checkpoint(self._ranks.generation)
        return {mark.name} if os.path.lexists(mark) else set()

    def _read_step(self) -> int:
        with contextlib.suppress(OSError, ValueError):  # a page is being replaced
            self._ranks.read_status_pages()
        return max((report.step or 0 for report in self._ranks.reports()), default=0)
