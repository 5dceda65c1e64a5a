"""Finds settings of torch optimizers that a script overwrites between ``run.restore`` and its training loop.

Such a line undoes the schedule at every restart. A loop may set its rate by hand, though, and the values alone cannot tell the two apart.
So we note where each write comes from, until the optimizer first uses its parameters. Later steps pay nothing.
"""

from __future__ import annotations

import dis
import sys
import traceback
from collections.abc import Mapping
from types import FrameType
from typing import Any

from keepstep.frameworks.settings import Change, is_close, plain

Stack = dict[FrameType, int]  # the offset of each frame's current instruction


def _stack() -> Stack:
    return {frame: frame.f_lasti for frame, _ in traceback.walk_stack(sys._getframe(1))}


class Overwrites:
    """Watches the optimizers from its creation in ``run.restore`` on."""

    def __init__(self, optimizers: Mapping[str, Any]) -> None:
        self._restore = _stack()
        self._lists = [optimizer.param_groups for optimizer in optimizers.values()]
        self._groups: list[tuple[str, _Group]] = []
        for name, optimizer in optimizers.items():
            optimizer.param_groups[:] = [_Group(group, self) for group in optimizer.param_groups]
            self._groups += [(name, group) for group in optimizer.param_groups]
        self.watching = True

    def stop(self) -> None:
        """Put the optimizers' own groups back."""
        self.watching = False
        while self._lists:
            groups = self._lists.pop()
            groups[:] = [group.original if isinstance(group, _Group) else group for group in groups]

    def finish(self) -> list[Change]:
        """Return the settings that were last written outside the loop. Call it in the first ``run.step``."""
        self.stop()
        step, found = _stack(), {}
        for name, group in self._groups:
            for key, writes in group.writes.items():
                # A scheduler in the loop may build on the value that it finds.
                last = [(value, stack) for value, stack in writes if not (_by_scheduler(stack) and self._in_loop(stack, step))][-1:]
                for value, stack in last:
                    if key in group.restored and not is_close(value, group.restored[key]) and not self._in_loop(stack, step):
                        change = Change(f"{name}.{key}", group.restored[key], value)
                        found[str(change)] = change
            group.writes.clear()
        self._restore = {}
        return list(found.values())

    def _in_loop(self, write: Stack, step: Stack) -> bool:
        """Whether a loop contains both the write and the step, but not ``run.restore``."""
        for frame in write.keys() & step.keys():
            for jump in dis.get_instructions(frame.f_code):
                body = range(jump.argval, jump.offset + 1) if "JUMP" in jump.opname else range(0)  # empty for a forward jump
                if write[frame] in body and step[frame] in body and self._restore.get(frame, -1) not in body:
                    return True
        return False


def _by_scheduler(stack: Stack) -> bool:
    return any(frame.f_globals.get("__name__") == "torch.optim.lr_scheduler" for frame in stack)


class _Group(dict[str, Any]):
    """Stands in for a parameter group. It reads and writes the original, because the script may keep a reference to either."""

    def __init__(self, original: dict[str, Any], owner: Overwrites) -> None:
        super().__init__(original)
        self.original, self._owner = original, owner
        self.restored = {key: plain(value) for key, value in original.items() if key != "params"}
        self.writes: dict[str, list[tuple[Any, Stack]]] = {}

    def __getitem__(self, key: str) -> Any:
        if key == "params":
            self._owner.stop()
        return self.original[key]

    def __setitem__(self, key: str, value: Any) -> None:
        if key == "params":  # DeepSpeed begins an update this way
            self._owner.stop()
        if self._owner.watching:
            writes = self.writes.setdefault(key, [])
            writes[:] = [*writes[-3:], (plain(value), _stack())]  # a script may run its scheduler through all earlier steps
        self.original[key] = value
        super().__setitem__(key, value)

    def get(self, key: str, default: Any = None) -> Any:
        return self.original.get(key, default)

    def setdefault(self, key: str, default: Any = None) -> Any:
        return super().setdefault(key, self.original.setdefault(key, default))

    def update(self, *args: Any, **values: Any) -> None:
        for key, value in dict(*args, **values).items():
            self[key] = value

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (self.original,)
