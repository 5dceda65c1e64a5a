"""Lets a test watch and steer a script through a folder of notes. Outside of a test's job, it only prints the result.

The script writes ``steps-RANK``, ``held-STEP-RANK`` and ``twice``. The test writes ``hold-STEP``, ``die-STEP``, ``raise``,
``cuda-error`` and ``hurry``.
"""

import fcntl
import hashlib
import os
import signal
import time
from functools import cache
from pathlib import Path

STEP_S = 0.2
RANK = os.environ.get("KEEPSTEP_RANK", "0")


@cache
def open_notes():
    """Return the job's folder of notes, and lock this rank's number until the process ends."""
    notes = Path(os.environ["NOTES"], os.environ["KEEPSTEP_JOB_ID"])
    while not notes.exists():  # the test learns the job's id only from the answer to its submit
        time.sleep(0.02)
    try:
        fcntl.lockf(os.open(notes / f"lock-{RANK}", os.O_CREAT | os.O_WRONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        (notes / "twice").touch()
    return notes


def note_step(step, *details):
    """Call this after the update and before KeepStep sees the step, so that a restart has something to undo."""
    if "NOTES" not in os.environ:
        return
    notes = open_notes()
    with open(notes / f"steps-{RANK}", "a") as file:
        file.write(" ".join(map(str, (step, *details))) + "\n")
    hold = notes / f"hold-{step}"
    held = notes / f"held-{step}-{RANK}"
    if hold.exists() and not held.exists():
        held.touch()
        while hold.exists():
            time.sleep(0.05)
    if any((notes / f"hold-{step + ahead}").exists() for ahead in (1, 2)):
        time.sleep(1)  # for a busy machine to end its round, or this step would get no snapshot
    if consume_note(f"die-{step}"):
        os.kill(os.getpid(), signal.SIGKILL)
    if consume_note("cuda-error"):
        raise RuntimeError("CUDA error: unspecified launch failure")
    if (notes / "raise").exists():
        raise ValueError("the script broke")
    if not (notes / "hurry").exists():
        time.sleep(STEP_S if step < 200 else 10 * STEP_S)  # so that a job outlasts any wait of its test


def consume_note(name):
    """Return whether the test has left this note, and remove it."""
    if "NOTES" not in os.environ or not (open_notes() / name).exists():
        return False
    (open_notes() / name).unlink()
    return True


def digest_arrays(arrays):
    return hashlib.sha256(repr([array.tolist() for array in arrays]).encode()).hexdigest()


def print_weights(arrays):
    print(f"\nweights={digest_arrays(arrays)}", flush=True)
