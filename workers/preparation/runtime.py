"""The runtime: the interpreter in which a job's launcher and ranks run. PURE."""

import sys
from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class PreparedRuntime:
    """The interpreter and environment in which a job's launcher and ranks run.

    ``python``: an absolute path; it must be able to import ``keepstep``.
    ``env``: added to the node's variables, below the job's own.

    ``prefix``: a command that runs the rest of the line. It must pass on open files, and show the
    node's paths and process ids.

    ``image_env``: the variables of its image, if it has one. ``hidden``: those of the node that do
    not reach the container.
    """

    prefix: tuple[str, ...] = ()
    python: str = sys.executable
    env: Mapping[str, str] = field(default_factory=dict)
    image_env: Mapping[str, str] | None = None
    hidden: Mapping[str, str] = field(default_factory=dict)

    def variables_inside(self, given: Mapping[str, str]) -> dict[str, str]:
        """Return the variables that a command sees if we start it with ``given``."""
        # Without an image, there is no container that changes the variables.
        if self.image_env is None:
            return dict(given)
        # ``hidden`` has the node's values that must stay outside the container. The same variable
        # with another value, such as one that the job has set, does pass.
        passed = {name: value for name, value in given.items() if self.hidden.get(name) != value}
        # The image's own home is read-only, so HOME defaults to the temporary folder.
        return {**self.image_env, "HOME": given["TMPDIR"], **passed}

    def command(self, *arguments: str) -> list[str]:
        """Return the command that runs Python with these arguments."""
        return [*self.prefix, self.python, *arguments]


NODE_RUNTIME = PreparedRuntime()  # the node's own Python
