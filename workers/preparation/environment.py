"""Builds a job's virtual environment from its lock, once per node and content. The node's own environment is never changed.

    <cache>/env-<key>/venv    the environment, with a link to the node's ``keepstep`` package
    <cache>/env-<key>/code    the lock, and the files of the job's code that it or ``setup`` names

The build sees no other file and no variable of the job, so the key covers all that it depends on.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shlex
from functools import partial
from pathlib import Path

from packaging.version import Version

import keepstep
from workers.contract.group_spec import RuntimeSpec
from workers.preparation import bundle, lock
from workers.preparation.cache import set_writable
from workers.preparation.context import CannotPrepare, Preparation, UnusableJob
from workers.preparation.interpreter import Interpreter
from workers.preparation.lock import Lock
from workers.preparation.resolving import lock_of_job
from workers.preparation.runtime import Runtime
from workers.preparation.uv import Uv

KEEPSTEP = Path(keepstep.__file__).parent


def prepare_runtime(preparation: Preparation, runtime: RuntimeSpec, is_first: bool) -> Runtime:
    """Return the job's runtime on this node. ``is_first``: of the nodes. Raises CannotPrepare, OSError, errors of storage."""
    uv = Uv(preparation)
    locked, interpreter = lock_of_job(preparation, uv, runtime, is_first)
    inherited = interpreter.listing() if runtime.inherits else None
    content = (locked.text, runtime.setup, interpreter, inherited, KEEPSTEP, platform.machine(), os.confstr("CS_GNU_LIBC_VERSION"))
    name = f"env-{hashlib.sha256(repr(content).encode()).hexdigest()[:32]}"
    venv = preparation.keep(preparation.entry(name, "its runtime", partial(_build, preparation, uv, runtime, locked, interpreter))) / "venv"
    preparation.log(f"the runtime is {venv}")
    return Runtime(python=str(venv / "bin/python"), env=_variables(preparation, venv, interpreter if runtime.inherits else None))


def _variables(preparation: Preparation, venv: Path, base: Interpreter | None) -> dict[str, str]:
    """Return the variables of the activated environment. Programs of ``base`` are on the path too."""
    folders = [str(venv / "bin"), *([os.path.dirname(base.path)] if base else []), preparation.env.get("PATH", os.defpath)]
    return {"VIRTUAL_ENV": str(venv), "PATH": os.pathsep.join(folders)}


def _build(preparation: Preparation, uv: Uv, runtime: RuntimeSpec, locked: Lock, interpreter: Interpreter, folder: Path) -> None:
    count = len(locked.packages)
    preparation.begin(f"installing {count} package{'s' * (count != 1)}")
    _check_inherited(locked, interpreter)
    venv, code = folder / "venv", folder / "code"
    code.mkdir()
    bundle.unpack(preparation.spec.bundle_url, code, locked.sources)
    (code / lock.NAME).write_text(locked.text)
    uv.run("venv", "--quiet", "--no-project", "--python", interpreter.path, venv, cwd=folder, what="runtime: cannot create the environment")
    site = venv / f"lib/python{interpreter.minor}/site-packages"
    (site / "keepstep").symlink_to(KEEPSTEP)
    if runtime.inherits:
        (site / "inherited.pth").write_text("".join(f"import site; site.addsitedir({place!r})\n" for place in interpreter.sites))
    env = _variables(preparation, venv, interpreter if runtime.inherits else None)
    if runtime.setup:  # it may edit installed files, and hard links would spread that to other environments
        env["UV_LINK_MODE"] = "copy"
    if locked.packages:
        options = ("--no-deps", "--python", venv, "--preview-features", "pylock")
        uv.run("pip", "install", "-r", lock.NAME, *options, cwd=code, what="runtime: cannot install the packages", env=env)
    _add_programs(venv, uv, interpreter if runtime.inherits else None)
    if runtime.setup:
        _set_up(preparation, uv, runtime, folder, env)
    _freeze(folder)


def _check_inherited(locked: Lock, interpreter: Interpreter) -> None:
    installed = interpreter.packages() if locked.inherited else {}
    for name, version in locked.inherited.items():
        if name not in installed or Version(installed[name].version) != Version(version):
            found = f"{name} {installed[name].version}" if name in installed else f"no {name}"
            raise CannotPrepare(
                f"runtime: the job inherited {name} {version} when it first started, but this node has {found}. "
                "Install the same packages on all nodes, or retry the job without runtime.inherit"
            )


def _add_programs(venv: Path, uv: Uv, base: Interpreter | None) -> None:
    """Make ``pip``, ``uv`` and inherited scripts such as ``torchrun`` work on this environment, and not on the node's."""
    programs = {"uv": f'#!/bin/sh\nexec {shlex.quote(uv.program)} "$@"\n'}
    programs |= dict.fromkeys(("pip", "pip3"), f'#!/bin/sh\nexec {shlex.quote(uv.program)} pip "$@"\n')
    for script in Path(base.path).parent.iterdir() if base else ():
        if script.name not in programs and _is_python_script(script, script.parent):
            programs[script.name] = f'#!/bin/sh\nexec {shlex.quote(str(venv / "bin/python"))} {shlex.quote(str(script))} "$@"\n'
    for name, text in programs.items():
        if not os.path.lexists(program := venv / "bin" / name):
            program.write_text(text)
            program.chmod(0o755)


def _is_python_script(file: Path, folder: Path) -> bool:
    if not (file.is_file() and os.access(file, os.R_OK | os.X_OK)):
        return False
    with file.open("rb") as content:
        head = content.read(512)
    return head.startswith(b"#!") and os.fsencode(folder / "python") in b"\n".join(head.split(b"\n")[:2])


def _set_up(preparation: Preparation, uv: Uv, runtime: RuntimeSpec, folder: Path, env: dict[str, str]) -> None:
    preparation.begin("running runtime.setup")
    set_writable(folder, True)  # copies keep the modes of uv's cache
    try:
        uv.call(list(runtime.setup), folder / "code", "runtime.setup failed; it sees only the files and folders that it names", env)
    except (FileNotFoundError, PermissionError) as error:
        raise UnusableJob(f"runtime.setup: cannot execute {runtime.setup[0]!r}: {error.strerror}") from error


def _freeze(folder: Path) -> None:
    """Make the environment read-only, except for Python's bytecode. Compiling all of it now would take longer than the installation."""
    caches = [Path(place, "__pycache__") for place, _, files in os.walk(folder) if any(name.endswith(".py") for name in files)]
    for cache in caches:
        cache.parent.chmod(0o755)
        cache.mkdir(exist_ok=True)
    set_writable(folder, False)
    for cache in caches:
        cache.chmod(0o755)
