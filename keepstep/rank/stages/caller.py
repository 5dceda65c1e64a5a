"""Builds the key of a stage from this process: its command, its stack and the script's source.

A stage is one of a job's trainings. A restart runs the script from the top, and each stage finds
its saved state by its key. The key has hashes of the command, of the "place" (the lines that have
led to ``run.restore``), and of the values of the loops around that place.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
from dataclasses import dataclass, replace
from hashlib import blake2b
from itertools import takewhile
from numbers import Number
from pathlib import Path, PurePath
from typing import Any

from keepstep.common.script_loops import read_surroundings
from keepstep.common.user_code import UserFrame, find_calls
from keepstep.protocol.rank_config import LAUNCH_VARIABLE, TORCHRUN_VARIABLE
from keepstep.rank.stages.arguments import read_arguments, remove_added_arguments
from keepstep.state.stage_keys import StageKey, drop_addresses, stable_words

NAME_VARIABLE = "KEEPSTEP_STAGE"
# Variables that shells or launch tools set on their own.
_SET_BY_SHELLS = frozenset({"_", "SHLVL", "PWD", "OLDPWD", "TORCHELASTIC_RUN_ID", LAUNCH_VARIABLE})
_OPTION_OR_NUMBER = re.compile(r"^--|=|^[-+.\de]*\d$")
# Limits for reading a loop's value, which may be a dataset.
_MAX_DEPTH = 3
_MAX_ITEMS = 32


@dataclass(frozen=True)
class StageCaller:
    """The command and the place in the user's script that begin a stage.

    After a restart, ``key`` finds the stage's saved state. ``label`` is for messages, such as
    "train.py:31, fold=2". ``loops`` has the (file, line) of each loop over stages. ``hides_loops``:
    the values of such a loop could not be read.
    """

    key: StageKey
    label: str
    loops: frozenset[tuple[str, int]]
    hides_loops: bool = False

    def move_here(self, saved: StageKey) -> StageKey:
        """Return a saved key as if its stage had begun at this caller's place.

        That lets us look up a stage from another line than ``run.restore``, even outside its loops.
        """
        # A caller outside the loops has no loop values, so drop the saved ones too.
        return replace(saved, place=self.key.place, loops=saved.loops if self.key.loops else "")


def find_caller() -> StageCaller:
    """Describe the command and the place in the user's script that have led to this call.

    The result identifies a stage across restarts. A name in KEEPSTEP_STAGE replaces all of that.
    """
    user_frames = find_calls(with_trainer_caller=True)
    call_lines = [
        f"{os.path.basename(user_frame.file)}:{user_frame.line}" for user_frame in user_frames
    ]
    place, loop_values, loops = _describe_place(user_frames)
    job = os.environ.get("KEEPSTEP_JOB_ID", "")
    name = os.environ.get(NAME_VARIABLE, "")
    if name:
        key = StageKey(job, _hash(name), program=_hash(name), shell="named")
        return StageCaller(key, name, frozenset(loops))
    # Leave out the local rank, because all ranks need the same key.
    argv = [
        word for word in read_arguments() if not word.startswith(("--local_rank=", "--local-rank="))
    ]
    # If the job's command is a shell script, the variables that it sets also tell stages apart.
    shell, variables = _describe_shell()
    # ``command`` leaves out what may differ at each start, such as ports and times. ``details`` has
    # the exact words and lines.
    key = replace(
        place,
        job=job,
        command=_hash(stable_words([*variables, *argv])),
        details=_hash([variables, argv, call_lines]),
        program=_hash(_words_before_options(argv)),
        shell=shell,
        exact_command=_hash(_remove_own_values(drop_addresses([*variables, *argv]), job)),
    )
    short_values = [value for value in loop_values[:4] if len(value) <= 60]
    label = ", ".join(call_lines[-1:] + short_values) or os.path.basename(sys.argv[0])
    # We do not read a frame's variables if that could change the script. Its loop values are then
    # missing from the key.
    hides_loops = any(
        user_frame.local_variables is None and read_surroundings(user_frame).loops
        for user_frame in user_frames
    )
    return StageCaller(key, label, frozenset(loops), hides_loops)


def _describe_place(
    user_frames: list[UserFrame],
) -> tuple[StageKey, list[str], set[tuple[str, int]]]:
    """Describe where in the source a call stack is, and in which iteration of its loops.

    Return a key with only place, loops and sources; the loop variables as "name=value"; and each
    loop's (file, line).
    """
    places = []
    values = []
    sources = []
    loops = set()
    for user_frame in user_frames:
        name = os.path.basename(user_frame.file)
        surroundings = read_surroundings(user_frame)
        places.append(f"{name}:{surroundings.line}")
        if surroundings.source is not None:
            sources.append(f"{_hash(name)}:{_hash(surroundings.source)}")
        for loop in surroundings.loops:
            loops.add((user_frame.file, loop.line))
            values += _describe_loop_values(user_frame.local_variables or {}, loop.variables)
    loops_hash = _hash(values) if values else ""
    key = StageKey(job="", place=_hash(places), loops=loops_hash, sources=" ".join(sources))
    return key, values, loops


def _remove_own_values(words: list[str], job: str) -> list[str]:
    """Return a command without what KeepStep changes: the job's id, and torchrun's variables."""
    own_variables = json.loads(os.environ.get(TORCHRUN_VARIABLE, "{}"))
    return [word.replace(job, "") for word in words if word.partition("=")[0] not in own_variables]


def read_program(pid: int) -> list[str]:
    """Return a process's command up to its first option or number. Empty if it has ended."""
    try:
        return _words_before_options(list(filter(None, _read_proc_entries(pid, "cmdline"))))
    except OSError:
        return []


def _words_before_options(words: list[str]) -> list[str]:
    """Return a command's words up to its first long option, assignment or number."""
    return list(takewhile(lambda word: not _OPTION_OR_NUMBER.search(word), words))


def _describe_loop_values(variables: dict[str, Any], names: list[str]) -> list[str]:
    """Return "name=value" for each of ``names`` whose value is the same in every process."""
    values = []
    for name in names:
        text = _stable_text(variables.get(name), _MAX_DEPTH)
        if text is not None:
            values.append(f"{name}={text}")
    return values


def _stable_text(value: Any, depth: int) -> str | None:
    """Return the parts of a loop's value that are the same in every process, if there are any."""
    if isinstance(value, Number | str | PurePath):
        return str(value)
    if depth and isinstance(value, dict | list | tuple) and len(value) <= _MAX_ITEMS:
        items = value.items() if isinstance(value, dict) else value
        texts = [_stable_text(item, depth - 1) for item in items]
        return f"({', '.join(filter(None, texts))})" if any(texts) else None
    return None


def _describe_shell() -> tuple[str, list[str]]:
    """Return (a hash of the job's command, the variables that it has given to this process).

    This is for a command, such as a shell script, that has started this process. Both are empty if
    this process is the job's command itself, or if /proc cannot be read.
    """
    with contextlib.suppress(OSError):
        # The job's command leads this process's session.
        rank_pid = os.getsid(0) if hasattr(os, "getsid") else os.getpid()
        if rank_pid != os.getpid():
            variables = _list_added_variables(rank_pid)
            command = remove_added_arguments(_read_proc_entries(rank_pid, "cmdline"))
            return _hash(command), variables
    return "", []


def _list_added_variables(rank_pid: int) -> list[str]:
    """Return each NAME=value that the job's command has set for this process. Raises OSError."""
    # If the job's command runs our own Python, it may be a fork of the launcher. /proc would then
    # show the launcher's variables, so there is nothing to compare with.
    if os.path.samefile(f"/proc/{rank_pid}/exe", "/proc/self/exe"):
        return []
    added = set(_read_proc_entries("self", "environ")) - set(
        _read_proc_entries(rank_pid, "environ")
    )
    tmp = os.environ.get("TMPDIR")
    # The imports of a launch tool such as torchrun set variables that name caches in TMPDIR. Those
    # paths belong to this node, so they must not identify the stage.
    if LAUNCH_VARIABLE in os.environ and tmp:
        added = {entry for entry in added if tmp not in entry}
    return sorted(entry for entry in added if entry.partition("=")[0] not in _SET_BY_SHELLS)


def _read_proc_entries(pid: int | str, name: str) -> list[str]:
    """Return the NUL-separated entries of /proc/PID/cmdline or /proc/PID/environ."""
    return os.fsdecode(Path(f"/proc/{pid}/{name}").read_bytes()).split("\0")


def _hash(value: object) -> str:
    return blake2b(ascii(value).encode(), digest_size=8).hexdigest()
