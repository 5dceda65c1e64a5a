"""The private and undocumented names that KeepStep needs from each training library.

We check them before training, so that a version without one gives a clear error. ``versions`` warns about any untested version.
"""

from __future__ import annotations

import sys
from operator import attrgetter
from typing import Any

from keepstep.frameworks.versions import TESTED
from keepstep.snapshot.tree import StateError

# By library, then by the class that has them. A name may be a dotted path.
INTERNALS: dict[str, dict[str, str]] = {
    "torchdata": {
        "module": "try_to_deserialize",
    },
}
# Names that an object has only at times, so ``require`` cannot check them. ``make test-all`` looks for them in these source files.
OPTIONAL = {
    "datasets/fingerprint.py": "fingerprint_rng",
}


def require(library: str, **owners: Any) -> None:
    """Raise StateError unless each object has the names that ``INTERNALS`` lists under its keyword."""
    for kind, owner in owners.items():
        for name in INTERNALS[library][kind].split():
            try:
                attrgetter(name)(owner)
            except AttributeError:
                version = getattr(sys.modules.get(library), "__version__", "in this version")
                raise StateError(
                    f"KeepStep: {library} {version} has no {kind}.{name}, so KeepStep cannot resume it. "
                    f"Install {library}=={TESTED[library]}.* in the job's runtime"
                ) from None
