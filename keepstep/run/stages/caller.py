"""Recognizes a stage after a restart.

Its key comes from this process: its command, its stack and the script's loops.
"""

from __future__ import annotations

import json
import os
import re
import sys
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass, field, is_dataclass
from datetime import date
from enum import Enum
from hashlib import blake2b
from itertools import takewhile
from numbers import Number
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Any

from keepstep.common.arguments import read_arguments
from keepstep.common.script_loops import read_surroundings
from keepstep.common.user_code import find_calls
from keepstep.older_data import stage_keys
from keepstep.protocol.rank_config import (
    LAUNCH_VARIABLE,
    TORCHRUN_VARIABLE,
)
from keepstep.run.stages import shell_script
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.saved_stages import StageKey

NAME_VARIABLE = "KEEPSTEP_STAGE"
# Variables that shells or launch tools set on their own.
_SET_BY_SHELLS = frozenset({"_", "SHLVL", "PWD", "OLDPWD", "TORCHELASTIC_RUN_ID", LAUNCH_VARIABLE})
_OPTION_OR_NUMBER = re.compile(r"^--|=|^[-+.\de]*\d$")
# Limits for reading a loop's value, which may be a dataset.
_MAX_DEPTH = 3
_MAX_ITEMS = 32
_Describe = Callable[[Any], str | None]


@dataclass(frozen=True)
class StageCaller:
    """The command and the place in the user's script that begin a stage."""

    key: StageKey = field(default_factory=StageKey)
    label: str = ""  # for messages, such as "train.py:31, fold=2"
    loops: frozenset[tuple[str, int]] = frozenset()  # the (file, line) of each loop over stages
    is_computed: bool = False  # a shell makes up its command, so a restart may give it another key
    # The variables, the arguments, the lines of the calls, and the scalar values of the loops.
    origin: tuple[list[str], ...] = ()
    may_recur: bool = False  # a loop may give other trainings the same key
    may_skip: bool = False  # the script looks for files, perhaps to skip finished trainings

    def is_saved_as(self, saved: StageKey) -> bool:
        """Whether that is this stage's key, or a twin's, in the form of release 0.3."""
        is_old = stage_keys.RELEASE in (saved.place, saved.hyperparameters)
        return is_old and stage_keys.is_same_stage(saved, self.key, self.origin, hash_value)


def find_caller(hyperparameters: str = "") -> StageCaller:
    """Describe the command and the place in the user's script that have led to this call.

    A name in KEEPSTEP_STAGE replaces both, and the hash of a trainer's ``hyperparameters``. It also
    replaces the values of the loops inside which the script sets it.
    """
    call_lines = []
    places: list[tuple[str, str]] = []
    variables_of_loops = []
    loops = set()
    loop_lengths = []
    has_while_loop = False
    script = shell_script.read_script()
    may_skip = shell_script.looks_for_files(script)
    for frame in find_calls(with_trainer_caller=True):
        file_name = os.path.basename(frame.file)
        surroundings = read_surroundings(frame)
        may_skip |= surroundings.looks_for_files
        call_lines.append(f"{file_name}:{frame.line}")
        # Further out, two branches may call one function for two different trainings.
        places.append((file_name, surroundings.place if places else surroundings.branching_place))
        for loop in surroundings.loops:
            loops.add((frame.file, loop.line))
            if NAME_VARIABLE not in loop.source:
                values = frame.local_variables or {}
                variables_of_loops += [(name, values.get(name)) for name in loop.variables]
                has_while_loop |= not loop.variables
                loop_lengths += [] if loop.length is None else [loop.length]
    loop_values = _describe_loop_values(variables_of_loops, _describe_value)
    loops_hash = _hash_unless_empty(loop_values)
    job = os.environ.get("KEEPSTEP_JOB_ID", "")
    name = os.environ.get(NAME_VARIABLE, "")
    if name:
        key = StageKey(hash_value(name), loops=loops_hash, job=job)
        return StageCaller(key, name, frozenset(loops))
    # Leave out the local rank, because all ranks need the same key.
    argv = [
        word for word in read_arguments() if not word.startswith(("--local_rank=", "--local-rank="))
    ]
    # The job's command leads this process's session. It may be a shell script.
    is_direct = os.getsid(0) == os.getpid()
    added = [] if is_direct else _list_added_variables(os.getsid(0))
    folder = [] if is_direct else [os.path.basename(os.environ.get("PWD", ""))]
    words = _remove_own_values([*folder, *added, *argv], job)
    key = StageKey(
        command=hash_value(words),
        place=hash_value(places),
        loops=loops_hash,
        hyperparameters=hyperparameters,
        job=job,
        script=hash_value(_words_before_options(argv)) if is_direct else "",
        timeless_command=hash_value(shell_script.mask_timestamps(words, script)) if script else "",
        loop_lengths=_hash_unless_empty(list(map(str, loop_lengths))),
    )
    scalars = _describe_loop_values(variables_of_loops, _describe_scalar)
    short_values = [value for value in scalars[:4] if len(value) <= 60]
    label = ", ".join(call_lines[-1:] + short_values) or os.path.basename(sys.argv[0])
    origin = (added, argv, call_lines, scalars)
    has_unreadable_loop = has_while_loop or bool(loops and not loops_hash)
    program = os.path.basename(sys.argv[0])
    return StageCaller(
        key,
        label,
        frozenset(loops),
        shell_script.computes_words(script),
        origin,
        has_unreadable_loop or shell_script.may_repeat_command(script, program),
        may_skip,
    )


def describe_command(job: str) -> list[str]:
    """Return the stage's name, or else this process's arguments and the variables of its shell."""
    if os.environ.get(NAME_VARIABLE):
        return [os.environ[NAME_VARIABLE]]
    return _remove_own_values([*_list_added_variables(os.getsid(0)), *read_arguments()], job)


def _remove_own_values(words: list[str], job: str) -> list[str]:
    """Return a command without what KeepStep changes: the job's id, and torchrun's variables."""
    own_variables = json.loads(os.environ.get(TORCHRUN_VARIABLE, "{}"))
    kept = [word for word in words if word.partition("=")[0] not in own_variables]
    for value in (job, own_variables.get("MASTER_ADDR", ""), own_variables.get("MASTER_PORT", "")):
        kept = [word.replace(value, "") for word in kept]
    return kept


def _words_before_options(words: list[str]) -> list[str]:
    """Return a command's words up to its first long option, assignment or number."""
    return list(takewhile(lambda word: not _OPTION_OR_NUMBER.search(word), words))


def _describe_loop_values(variables: list[tuple[str, Any]], describe: _Describe) -> list[str]:
    """Return "name=value" for each variable whose value is the same in every process."""
    texts = [(name, _describe_tree(value, describe, _MAX_DEPTH)) for name, value in variables]
    return [f"{name}={text}" for name, text in texts if text is not None]


def _describe_tree(value: Any, describe: _Describe, depth: int) -> str | None:
    if depth and isinstance(value, dict | list | tuple) and len(value) <= _MAX_ITEMS:
        items = value.items() if isinstance(value, dict) else value
        texts = [_describe_tree(item, describe, depth - 1) for item in items]
        return f"({', '.join(filter(None, texts))})" if any(texts) else None
    return describe(value)


def _describe_scalar(value: Any) -> str | None:
    return str(value) if isinstance(value, Number | str | PurePath) else None


def _describe_value(value: Any) -> str | None:
    """Describe a scalar, a date, a set of options, or an array of indices such as a fold's."""
    if isinstance(value, date | Enum):
        return str(value)
    if is_dataclass(value) or isinstance(value, Namespace | SimpleNamespace):
        return _describe_tree(getattr(value, "__dict__", None), _describe_scalar, _MAX_DEPTH)
    if isinstance_by_name(value, "numpy.ndarray") and value.dtype.kind in "iu":
        return blake2b(value.tobytes(), digest_size=8).hexdigest()
    return _describe_scalar(value)


def _hash_unless_empty(texts: list[str]) -> str:
    return hash_value(texts) if texts else ""


def _list_added_variables(rank_pid: int) -> list[str]:
    """Return each NAME=value that the job's command has set for this process."""
    try:
        # If the job's command runs our own Python, it may be a fork of the launcher. /proc would
        # then show the launcher's variables, so there is nothing to compare with.
        if os.path.samefile(f"/proc/{rank_pid}/exe", "/proc/self/exe"):
            return []
        added = _read_environ("self") - _read_environ(rank_pid)
    except OSError:
        return []
    tmp = os.environ.get("TMPDIR")
    # The imports of a launch tool such as torchrun set variables that name caches in TMPDIR. Those
    # paths belong to this node, so they must not identify the stage.
    if LAUNCH_VARIABLE in os.environ and tmp:
        added = {entry for entry in added if tmp not in entry}
    return sorted(entry for entry in added if entry.partition("=")[0] not in _SET_BY_SHELLS)


def _read_environ(pid: int | str) -> set[str]:
    return set(os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0"))


def hash_value(value: object) -> str:
    return blake2b(ascii(value).encode(), digest_size=8).hexdigest()


def name_finished_record(key: StageKey) -> str:
    """Name the record that a stage has finished. Its last snapshot was taken too early to say."""
    return f"finished-{hash_value(key)}"
