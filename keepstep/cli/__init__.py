"""The command `keepstep`. Start at ``main``."""

import sys

# httpx imports its own optional command line, which would add a fifth to the start of each of our
# commands.
sys.modules.setdefault("httpx._main", None)  # type: ignore[arg-type]
