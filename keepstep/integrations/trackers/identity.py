"""Gives each run that a script opens a key that is the same after a restart, on any node.

Nothing is stored. Order alone is not enough, because scripts skip finished work. So a run is known
by its job, rank, command and name. Order only decides between equal ones.

Variables cannot replace our wrappers. WANDB_RUN_ID would merge all runs of a script. MLFLOW_RUN_ID
needs a run that exists, and Lightning ignores it.
"""

from __future__ import annotations

import hashlib
import os
import re
import socket
import sys
from collections import Counter

from keepstep.common.arguments import read_arguments, stable_words

_MONTHS = "Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec"
_CLOCK = r"(?:[-_T ]+\d\d(?:[-_:]?\d\d){1,2})?"
_TIME_OR_ID = re.compile(
    rf"""[0-9a-f]{{8}}-[0-9a-f-]{{27}}
    | (?<![\d.])(?: 20\d\d[-_/]?[01]\d[-_/]?[0-3]\d{_CLOCK} | [12]\d{{9}}
                  | \d\d(?:[-_:]\d\d){{2,}} | \d\d:\d\d )(?!\d)
    | (?:{_MONTHS})[-_ ]?\d[-_:\d]*
    | (?<![^\W_])(?<!\d\.)(?: [0-9a-f]{{8,}} | (?=\d*[a-f])[0-9a-f]{{6,7}} )(?![^\W_])""",
    re.VERBOSE,
)
_opened: Counter[str] = Counter()  # how many runs this process has opened, by their description


def stable_name(name: str, host: str) -> str:
    """Return the name with "#" for each time, hexadecimal id and the node's name. PURE."""
    name = re.sub(rf"(?<![^\W_]){re.escape(host)}(?![^\W_])", "#", name)
    name = _TIME_OR_ID.sub("#", name)
    # Merge neighboring marks, and drop fractions of a second.
    return re.sub(r"#(?:\.\d+|[-_.: ]*#)*", "#", name)


def next_run_key(*names: object) -> str | None:
    """Return the key of the run that is being opened. ``names`` are what the script calls it.

    Return None outside a job, and in the workers of a pool: they have no order.
    """
    job = os.environ.get("KEEPSTEP_JOB_ID")
    multiprocessing = sys.modules.get("multiprocessing")
    if not job or (multiprocessing and multiprocessing.parent_process()):
        return None
    # The job's own folder and the temporary one may differ after a restart, so leave them out.
    moving_folders = rf"/\S*{re.escape(job)}[^/]*"
    temporary = os.environ.get("TMPDIR")
    if temporary:
        moving_folders += f"|{re.escape(temporary)}"
    # Describe the run by the command and its names, without times, ids and the node's name.
    words = [
        stable_name(re.sub(moving_folders, "", str(word)), socket.gethostname())
        for word in (*stable_words(read_arguments()), *names)
    ]
    description = repr([os.environ.get("KEEPSTEP_RANK"), *words])
    # Runs with the same description differ by the order in which they are opened.
    _opened[description] += 1
    digest = hashlib.sha256(f"{description}{_opened[description]}".encode()).hexdigest()
    return f"{job}-{digest[:8]}"


def is_restart() -> bool:
    """Whether the job's ranks have run before. Generations count from 0, and attempts from 1."""
    return (
        int(os.environ.get("KEEPSTEP_GENERATION") or 0) > 0
        or int(os.environ.get("KEEPSTEP_ATTEMPT") or 0) > 1
    )
