"""Remembers the code and configuration of a run, and finds what has changed since.

A false alarm costs as much as a miss: a finished run would train again and overwrite its result.
Each launch writes its own baseline, which counts only once a job's record names it. So a launch
that ends before its job starts changes nothing. Call both functions in the user's folder.
"""

import math
import os
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import filterfalse
from pathlib import Path

from api.cli.launch.terminal import say
from keepstep.client.run_folders import LEASE_S, RECORD, RunFolder
from keepstep.common.script_inputs import (
    FILE,
    FOLDER,
    MAX_HASHED_BYTES,
    OPENED,
    OUTPUT,
    START,
    VARIABLE,
    InputLog,
    encode_entry,
    find_named_files,
    find_named_folders,
    hash_again,
    hash_file,
    hash_folder,
    hash_text,
    is_handwritten,
    record_outputs,
)
from keepstep.common.secrets import PASSWORD_NAME, find_secrets
from keepstep.common.user_code import is_installed
from keepstep.frameworks.site.sitecustomize import READS_VARIABLE
from keepstep.protocol.node_files import write_atomically

INPUTS = "inputs"
ARGUMENTS = "the arguments"
MODULE_PATH = "the folders in PYTHONPATH"
SHORTEST_TOKEN = 16  # characters; a shorter value belongs to a name such as EOS_TOKEN
# These differ by allocation, node or login, or a launcher sets them.
_INCIDENTAL_VARIABLE = re.compile(
    r"""(KEEPSTEP|SLURMD?|SBATCH|SRUN|SALLOC|PBS|LSB|LSF|SGE|PMIX?|OMPI|MPI|MV2|PET|TORCHELASTIC
        |KUBERNETES|JOBSET|SKYPILOT|DSTACK|RAY|NCCL|GLOO|UCX|SSH|XDG|DBUS|LC|TMUX|VSCODE|CONDA|LMOD
        |BASH|MASTER|POD)_.*
    | _.* | .*_(SERVICE_HOST|SERVICE_PORT|VISIBLE_DEVICES|SOCKET_IFNAME|CACHE_DIR)
    | ((LOCAL|GROUP|ROLE|NODE|GLOBAL|MACHINE)_)?(RANK|WORLD_SIZE) | ROLE_NAME
    | JOB_(ID|COMPLETION_INDEX) | (.*_)?NODE_?(NAME|IP|LIST)S? | (HEAD|MAIN)_(NODE|PROCESS_.*)
    | RDZV_.* | GPU_DEVICE_ORDINAL | ZE_AFFINITY_MASK
    | (OMP|MKL|OPENBLAS)_NUM_THREADS | HOST(NAME)? | TMP(DIR)? | (OLD)?PWD | HOME | USER
    | LOGNAME | SHELL | SHLVL | TERM | TMUX | STY | DISPLAY | COLUMNS | LINES | KRB5CCNAME
    | (LD_LIBRARY_|PYTHON|MODULE)?PATH | VIRTUAL_ENV | (?i:(https?|no)_proxy)""",
    re.VERBOSE,
)
_REFERENCE = re.compile(r"\$\{?(?:(?:oc\.)?env:\s*)?([A-Za-z_]\w*)", re.ASCII)
_REPLACES_MODULE_PATH = re.compile(r"^[^#\n]*\bPYTHONPATH=(?!.*\$\{?PYTHONPATH)", re.MULTILINE)
_AT_REST = ("SUCCEEDED", "FAILED", "CANCELLED", "SUSPENDED")


def remember_configuration(
    run: RunFolder, inputs: str, command: Sequence[str], variables: Mapping[str, str], is_new: bool
) -> dict[str, str]:
    """Write the present state to the baseline ``inputs``. Return the variables for the ranks.

    ``is_new``: forget what the run's earlier jobs have read.
    """
    folder = run.path.absolute() / INPUTS
    in_use = [folder / record.inputs for record in run.read_records()]
    for unused in set(folder.glob("*")).difference(in_use):
        unused.unlink(missing_ok=True)
    log = InputLog(folder / inputs)
    entries = log.entries = {} if is_new else InputLog(in_use[-1]).entries
    files = [*map(os.path.relpath, find_named_files(command))]
    # A new interpreter finds our hooks only there, because KeepStep is not installed in it.
    if _REPLACES_MODULE_PATH.search("\n".join([*command, *map(_read_settings, files)])):
        say(
            "the command replaces PYTHONPATH, so KeepStep can neither save the training nor see "
            "changes to its code. Keep the old value, as in PYTHONPATH=src:$PYTHONPATH"
        )
    files += [name for kind, name in entries if kind == FILE]
    entries |= {(FILE, name): hash_file(name) for name in files}
    entries |= {(OPENED, name): hash_text(name) for name in log.select(OPENED)}
    entries[START, "folder"] = os.getcwd()
    folders = {*log.select(FOLDER), *map(log.shorten, find_named_folders(log, command))}
    entries |= {
        (FOLDER, name): hash_folder(name) for name in folders.difference(log.select(OUTPUT))
    }
    entries[START, "time"] = time.time()
    entries[START, "settings"] = _hash_settings(command, variables)
    folder.mkdir(parents=True, exist_ok=True)
    lines = b"".join(encode_entry(*key, value) for key, value in entries.items())
    write_atomically(folder / inputs, lines, mode=0o600, fsync=True)
    return {READS_VARIABLE: str(folder / inputs)}


def list_changes(
    run: RunFolder, command: Sequence[str], variables: Mapping[str, str], is_live: bool = False
) -> list[str]:
    """Return short names of what differs from the newest job, such as `model.py` or `$LR`.

    Unless that job ``is_live``, call it before this launch writes a ``JobRecord``.
    """
    record = next(reversed(run.read_records()), None)
    if not record or not (log := InputLog(run.path / INPUTS / record.inputs)).entries:
        return []
    if is_live:
        record_outputs(log, os.getcwd(), math.inf)
    # A killed job has not recorded its outputs. Do that only once: the record's time will move.
    elif (START, record.inputs) not in log.entries:
        last_seen_at = (run.path / "jobs" / record.job["id"] / RECORD).stat().st_mtime
        ended_at = last_seen_at if record.job["state"] in _AT_REST else last_seen_at + LEASE_S
        record_outputs(log, os.getcwd(), ended_at)
        log.add(START, record.inputs)
    start = log.select(START)
    changes = _list_changed_in_folders(log)
    names = {*log.select(VARIABLE), *_REFERENCE.findall(" ".join(command))}
    for file, baseline in sorted((log.select(OPENED) | log.select(FILE)).items()):
        # A file that is gone was temporary, or is on another node.
        if baseline and (OUTPUT, file) not in log.entries and (now := hash_again(file, baseline)):
            if " " not in baseline:  # it is no large data file
                names.update(_REFERENCE.findall(_read_settings(file)))
            if now != baseline and file not in changes:
                changes.append(file)
    settings = _hash_settings(command, variables)
    for name in (ARGUMENTS, MODULE_PATH, *(f"${name}" for name in sorted(names))):
        if {*start["settings"].get(name, ["unset"])}.isdisjoint(settings.get(name, ["unset"])):
            changes.append(name)
    return changes


def _list_changed_in_folders(log: InputLog) -> list[str]:
    """Return the changed and removed files. New ones may be the outputs of other runs."""
    return [
        f"{folder}/{name}"
        for folder, baselines in sorted(log.select(FOLDER).items())
        if (OUTPUT, folder) not in log.entries and os.path.isdir(folder)
        for name, baseline in baselines.items()
        if baseline and hash_again(f"{folder}/{name}", baseline) != baseline
    ]


def _read_settings(file: str) -> str:
    """Return the text of a shell script or a configuration file, and nothing for other files."""
    with suppress(OSError):
        is_readable = is_handwritten(file) and os.path.getsize(file) <= MAX_HASHED_BYTES
        if is_readable and not file.endswith(".py"):
            return Path(file).read_text(errors="replace")
    return ""


def _hash_settings(command: Sequence[str], variables: Mapping[str, str]) -> dict[str, list[str]]:
    """Return two hashes by the name of a change: of the value, and of that without Slurm's job id.

    Secrets are left out: a new token changes no result, and a hash can give away a password.
    """
    secrets = [name for name in find_secrets(variables) if len(variables[name]) >= SHORTEST_TOKEN]
    secrets += filter(PASSWORD_NAME.search, variables)
    names = filterfalse(_INCIDENTAL_VARIABLE.fullmatch, variables.keys() - secrets)
    values = {f"${name}": variables[name] for name in names} | {ARGUMENTS: "\0".join(command)}
    folders = filter(os.path.isdir, variables.get("PYTHONPATH", "").split(os.pathsep))
    own_folders = filterfalse(is_installed, (f"{os.path.abspath(folder)}/" for folder in folders))
    values[MODULE_PATH] = "\0".join(dict.fromkeys(map(os.path.relpath, own_folders)))
    job_id = re.compile(rf"(?<!\d){re.escape(variables.get('SLURM_JOB_ID', '#'))}(?!\d)")
    return {
        name: [sha256(os.fsencode(text)).hexdigest() for text in (value, job_id.sub("#", value))]
        for name, value in values.items()
    }
