"""Tells a crash of KeepStep's own code from the errors that it raises on purpose, or that only pass
through it.
"""

from __future__ import annotations

import re
import traceback

from keepstep.common.user_code import KEEPSTEP_FOLDER
from keepstep.patches.patch import PatchMismatch

# Native code has no frames. So the errors of GPUs, peers, disks and memory seem to arise in
# whatever line has called it.
_PROGRAMMING_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    ImportError,
    LookupError,
    NameError,
    NotImplementedError,
    TypeError,
    ValueError,
)
_FORWARDED_ARGUMENTS = re.compile(r"(\(|, )\*args\b")
_PROXY_METHODS = ("__getattr__", "__getitem__", "__len__")


def is_crash(error: BaseException) -> bool:
    """Return whether an exception shows a bug in KeepStep's own code. In doubt, it does not."""
    # One of our patches does not fit a library's version. Our code should have caught that, and
    # gone on with less protection.
    if isinstance(error, PatchMismatch):
        return True
    frames = traceback.extract_tb(error.__traceback__)
    is_raised_in_keepstep = bool(frames) and frames[-1].filename.startswith(KEEPSTEP_FOLDER)
    if not is_raised_in_keepstep or not isinstance(error, _PROGRAMMING_ERRORS):
        return False
    line = frames[-1].line or ""
    is_on_purpose = line.startswith("raise")
    # Our wrappers and proxies only pass on the script's calls, so their errors are the script's.
    is_forwarded = (
        frames[-1].name in _PROXY_METHODS or _FORWARDED_ARGUMENTS.search(line) is not None
    )
    # A missing top-level package is a problem of the job's environment.
    is_not_installed = isinstance(error, ModuleNotFoundError) and "." not in (error.name or "")
    return not (is_on_purpose or is_forwarded or is_not_installed)
