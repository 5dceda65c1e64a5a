"""The runtime: the interpreter in which a job's launcher and ranks run. PURE."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import blake2b


@dataclass(frozen=True)
class Runtime:
    """``python``: an absolute path; it must be able to import ``keepstep``. ``env``: added to the node's variables, below the job's own.

    ``prefix``: a command that runs the rest of the line. It must pass on open files, and show the node's paths and process ids.
    Variables belong in ``env``, because a warm start loses those that a prefix sets."""

    prefix: tuple[str, ...] = ()
    python: str = sys.executable
    env: Mapping[str, str] = field(default_factory=dict)

    def command(self, *arguments: str) -> list[str]:
        """Return the command that runs Python with these arguments."""
        return [*self.prefix, self.python, *arguments]

    @property
    def key(self) -> str:
        """A short name that equal runtimes share."""
        return blake2b(repr((self.prefix, self.python, sorted(self.env.items()))).encode(), digest_size=6).hexdigest()


NODE_RUNTIME = Runtime()  # the node's own Python
