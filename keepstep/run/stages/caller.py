"""Builds the key of a stage from this process: its command, its stack and the script's loops."""

from __future__ import annotations

import json
import os
import re
import sys
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import takewhile
from numbers import Number
from pathlib import Path, PurePath
from typing import Any

from keepstep.common.arguments import read_arguments
from keepstep.common.script_loops import read_surroundings
from keepstep.common.user_code import find_calls
from keepstep.protocol.rank_config import LAUNCH_VARIABLE, TORCHRUN_VARIABLE
from keepstep.state.stage_keys import StageKey

NAME_VARIABLE = "KEEPSTEP_STAGE"
# Variables that shells or launch tools set on their own.
_SET_BY_SHELLS = frozenset({"_", "SHLVL", "PWD", "OLDPWD", "TORCHELASTIC_RUN_ID", LAUNCH_VARIABLE})
_OPTION_OR_NUMBER = re.compile(r"^--|=|^[-+.\de]*\d$")
# Limits for reading a loop's value, which may be a dataset.
_MAX_DEPTH = 3
_MAX_ITEMS = 32


@dataclass(frozen=True)
class StageCaller:
    """The command and the place in the user's script that begin a stage."""

    key: StageKey = field(default_factory=StageKey)
    key_in_0_3: StageKey | None = None  # finds the stage in a checkpoint of that release
    label: str = ""  # for messages, such as "train.py:31, fold=2"
    loops: frozenset[tuple[str, int]] = frozenset()  # the (file, line) of each loop over stages


def find_caller(hyperparameters: str = "") -> StageCaller:
    """Describe the command and the place in the user's script that have led to this call.

    A name in KEEPSTEP_STAGE replaces all of that, and the hash of a trainer's ``hyperparameters``.
    """
    call_lines = []
    places = []
    loop_values = []
    loops = set()
    for frame in find_calls(with_trainer_caller=True):
        file_name = os.path.basename(frame.file)
        surroundings = read_surroundings(frame)
        call_lines.append(f"{file_name}:{frame.line}")
        places.append(f"{file_name}:{surroundings.line}")
        for loop in surroundings.loops:
            loops.add((frame.file, loop.line))
            loop_values += _describe_loop_values(frame.local_variables or {}, loop.variables)
    job = os.environ.get("KEEPSTEP_JOB_ID", "")
    name = os.environ.get(NAME_VARIABLE, "")
    if name:
        return StageCaller(StageKey(hash_value(name), job=job), None, name, frozenset(loops))
    # Leave out the local rank, because all ranks need the same key.
    argv = [
        word for word in read_arguments() if not word.startswith(("--local_rank=", "--local-rank="))
    ]
    # The job's command leads this process's session. It may be a shell script.
    is_direct = os.getsid(0) == os.getpid()
    variables = [] if is_direct else _list_added_variables(os.getsid(0))
    key = StageKey(
        command=hash_value(_remove_own_values([*variables, *argv], job)),
        place=hash_value(places),
        loops=hash_value(loop_values) if loop_values else "",
        hyperparameters=hyperparameters,
        job=job,
        script=hash_value(_words_before_options(argv)) if is_direct else "",
    )
    key_in_0_3 = StageKey(hash_value([variables, argv, call_lines]), "0.3", key.loops)
    short_values = [value for value in loop_values[:4] if len(value) <= 60]
    label = ", ".join(call_lines[-1:] + short_values) or os.path.basename(sys.argv[0])
    return StageCaller(key, key_in_0_3, label, frozenset(loops))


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
