"""Builds a job's virtual environment from its lock, once per node and content.

The node's own environment is never changed.

    <cache>/env-<key>/venv    the environment, with a link to the node's ``keepstep`` package
    <cache>/env-<key>/code    the files of the job's code that the lock or ``setup`` names

The build sees no other file of the job, and of its variables only secrets and indexes. So the key
can cover all that it depends on.

The *lock* has the exact versions of the job's packages. A runtime that *inherits* also sees the
packages of the Python that it builds on. ``setup`` is the job's own command for the build.
"""

import contextlib
import hashlib
import itertools
import os
import platform
import re
import shlex
import time
from functools import partial
from pathlib import Path

from packaging.utils import canonicalize_name
from packaging.version import Version

import keepstep
from keepstep.frameworks.site.sitecustomize import PATH_LINE
from keepstep.protocol.node_files import read_job_text
from keepstep.protocol.sanitizing import cut_text
from workers.contract.group_spec import RuntimeSpec
from workers.preparation import lock, working_dir
from workers.preparation.cache import set_writable
from workers.preparation.context import CannotPrepare, PreparationContext, UnusableJob
from workers.preparation.image import ImagePython, open_image
from workers.preparation.interpreter import BaseInterpreter
from workers.preparation.lock import PackageLock
from workers.preparation.resolver import resolve_job_lock
from workers.preparation.runtime import PreparedRuntime
from workers.preparation.uv import UvRunner, end_search_at
from workers.storage.folders import open_folder, read_small_file

KEEPSTEP_FOLDER = Path(keepstep.__file__).parent
PACKAGES = "packages.txt"  # beside the environment, and in the folder of a job with ``setup``
LIFE_S = 20 * 86400.0  # systemd-tmpfiles deletes files in /var/tmp after 30 days
SHOWN_CONFLICTS = 800  # characters
READ_ONLY = shlex.quote(
    "keepstep: other jobs share this environment; "
    "add packages to `runtime.packages` in the job spec"
)


def prepare_runtime(
    preparation: PreparationContext, runtime: RuntimeSpec, is_first: bool
) -> PreparedRuntime:
    """Return the job's runtime on this node. Build its environment if the cache lacks it.

    ``is_first``: this is the job's first node. Raises CannotPrepare, OSError, errors of storage.
    """
    image = None if runtime.image is None else open_image(preparation, runtime)
    if image is None:
        uv = UvRunner(preparation)
    else:  # each image has its own cache, because what uv compiles in one may not run in another
        uv = UvRunner(preparation, image.prefix, cache=f"uv-{image.described.name}")
    locked, interpreter = resolve_job_lock(preparation, uv, runtime, is_first, image)
    for warning in locked.warnings:
        preparation.log(warning)
    key = _compute_cache_key(preparation, uv, runtime, locked, interpreter)
    build = partial(_build_environment, preparation, uv, runtime, locked, interpreter)
    # A cached environment may have been changed, or be too old. Other jobs may still use it, so we
    # do not delete it, and build a new one under the next number. ``discard`` only makes it the
    # first to go when the cache needs space.
    for number in itertools.count():
        entry = preparation.use_cache_entry(f"env-{key}-{number}", "its runtime", build)
        if _is_intact(entry.path):
            break
        entry.discard()
    folder = preparation.keep(entry)
    # The lock does not cover what ``setup`` installs, so compare the result with other nodes.
    if runtime.setup:
        _require_same_packages(preparation, read_job_text(folder / PACKAGES))
    # Only one node warns the user about conflicts with the inherited packages.
    if runtime.inherits and is_first:
        replaced = _describe_replaced(
            interpreter, folder / f"venv/lib/python{interpreter.minor}/site-packages"
        )
        preparation.package_conflicts = _summarize_conflicts([*replaced, *locked.warnings])
    preparation.log(f"the runtime is {folder / 'venv'}")
    python = str(folder / "venv/bin/python")
    env = _activation_variables(preparation, folder / "venv", runtime, interpreter)
    if image is None:
        return PreparedRuntime(python=python, env=env)
    return PreparedRuntime(image.prefix, python, env, image.env, image.hidden)


def _describe_replaced(base: BaseInterpreter, site: Path) -> list[str]:
    """Return a warning if the job's packages in ``site`` hide frameworks that ``base`` has."""
    modules = tuple(
        module
        for module in base.frameworks
        if (site / module / "__init__.py").exists() or any(site.glob(f"{module}-*-info"))
    )
    if not modules:
        return []
    # This interpreter sees only ``site``, so it reports the versions that the job has there.
    job_interpreter = BaseInterpreter(base.path, base.version, (str(site),), modules)
    return [
        (
            f"The job's packages need {_list_versions(job_interpreter, modules)}, "
            f"so it does not use the installed {_list_versions(base, modules)}. "
            "If you did not intend that, loosen the versions in `runtime`"
        )
    ]


def _summarize_conflicts(conflicts: list[str]) -> str:
    if not conflicts:
        return ""
    shown = cut_text(". ".join(map(str, conflicts)), SHOWN_CONFLICTS)
    return f"{shown}. `keepstep logs --preparation` shows all conflicts"


def _list_versions(interpreter: BaseInterpreter, modules: tuple[str, ...]) -> str:
    """Return text such as "torch 2.5.1, jax". A module without a package has only its name."""
    text_by_package = {
        name: f"{package.name} {package.version}"
        for name, package in interpreter.packages().items()
    }
    return ", ".join(text_by_package.get(canonicalize_name(module), module) for module in modules)


def _compute_cache_key(
    preparation: PreparationContext,
    uv: UvRunner,
    runtime: RuntimeSpec,
    locked: PackageLock,
    interpreter: BaseInterpreter,
) -> str:
    """Return a hash of all that the environment depends on. Jobs with equal keys share one."""
    node_facts = (
        interpreter,
        runtime.inherits and interpreter.listing(),
        KEEPSTEP_FOLDER,
        platform.machine(),
        os.confstr("CS_GNU_LIBC_VERSION"),
    )
    # A setup command sees the secrets and the indexes.
    setup_facts = runtime.setup and (runtime.setup, uv.secrets, sorted(uv.variables.items()))
    # No hash covers a package from a folder outside the code, so such a job shares with no other.
    # The URL of its own folder makes its key unique.
    job_identity = lock.list_external_packages(locked) and preparation.spec.storage_url
    facts = (lock.with_secrets(locked, uv.secrets).text, node_facts, setup_facts, job_identity)
    return hashlib.sha256(repr(facts).encode()).hexdigest()[:32]


def _list_packages(folder: Path) -> str:
    """Return the name and version of each package in an environment, one per line."""
    return "".join(
        sorted(f"{info.stem}\n" for info in folder.glob("venv/lib/*/site-packages/*-info"))
    )


def _is_intact(folder: Path) -> bool:
    """Return whether a cached environment still has its packages, and is not too old.

    It is read-only. But that stops neither root from installing more, nor a cleaner of /var/tmp
    from deleting files that were never read.
    """
    record = folder / PACKAGES
    with contextlib.suppress(FileNotFoundError):
        if read_job_text(record) == _list_packages(folder):
            return time.time() - record.stat().st_mtime < LIFE_S
    return False


def _require_same_packages(preparation: PreparationContext, packages_here: str) -> None:
    """Raise CannotPrepare if this node has other packages than the first one that got here.

    The lock does not cover what ``setup`` installs, so we compare the results.
    """
    folder = open_folder(preparation.spec.storage_url)
    if folder.size(PACKAGES) is None:
        folder.create(PACKAGES, packages_here.encode())
    recorded = read_small_file(folder, PACKAGES).decode()
    different = sorted(set(packages_here.split()) ^ set(recorded.split()))
    if different:
        names = ", ".join(different[:6])
        raise CannotPrepare(
            f"runtime.setup installed other versions than on the job's first node: {names}; "
            "pin them, and retry the job"
        )


def _activation_variables(
    preparation: PreparationContext, venv: Path, runtime: RuntimeSpec, base: BaseInterpreter
) -> dict[str, str]:
    """Return the variables of the activated environment.

    If it inherits, the programs of ``base`` are on the path too.
    """
    search_path = (
        base.search_path
        if isinstance(base, ImagePython)
        else preparation.env.get("PATH", os.defpath)
    )
    folders = [str(venv / "bin")]
    if runtime.inherits:
        folders.append(os.path.dirname(base.path))
    folders.append(search_path)
    variables = {"VIRTUAL_ENV": str(venv), "PATH": os.pathsep.join(folders)}
    # Keep the node's packages from getting in through its PYTHONPATH.
    if not runtime.inherits:
        variables["PYTHONPATH"] = ""
    return variables


def _build_environment(
    preparation: PreparationContext,
    uv: UvRunner,
    runtime: RuntimeSpec,
    locked: PackageLock,
    interpreter: BaseInterpreter,
    folder: Path,
) -> None:
    """Create the environment of a lock in the empty ``folder``, and make it read-only."""
    count = len(locked.packages)
    preparation.begin(f"installing {count} {'package' if count == 1 else 'packages'}")
    _check_inherited(locked, interpreter)
    venv = folder / "venv"
    code = folder / "code"
    code.mkdir()
    end_search_at(folder)  # uv must not take settings from the folders above
    working_dir.unpack_bundle(preparation.spec.bundle_url, code, locked.sources)
    uv.run(
        "venv",
        "--quiet",
        "--no-project",
        "--python",
        interpreter.path,
        venv,
        cwd=folder,
        what="runtime: cannot create the environment",
    )
    site = venv / f"lib/python{interpreter.minor}/site-packages"
    # Ranks use the node's own KeepStep. The .pth file lets its startup hooks load even if a script
    # replaces PYTHONPATH.
    (site / "keepstep").symlink_to(KEEPSTEP_FOLDER)
    (site / "keepstep-hooks.pth").write_text(PATH_LINE)
    if runtime.inherits:
        (site / "inherited.pth").write_text(interpreter.path_file)
    env = _activation_variables(preparation, venv, runtime, interpreter)
    # Unless the job turns it off, uv compiles the Python files now, so that ranks start faster.
    env["UV_COMPILE_BYTECODE"] = uv.variables.get("UV_COMPILE_BYTECODE", "1")
    # A setup may edit installed files, and hard links would spread that to other environments.
    if runtime.setup:
        env["UV_LINK_MODE"] = "copy"
    if locked.packages:
        uv.install(locked, ["--python", str(venv)], code, env)
    if runtime.inherits:
        _add_scripts(venv, interpreter)
    if runtime.setup:
        _run_setup(preparation, uv, runtime, locked, interpreter, folder, env)
    # Jobs share the environment, so their ``pip`` may only look at it.
    read_only_pip = (
        f'case $1 in list|show|freeze|check) exec {shlex.quote(uv.program)} pip "$@";; esac; '
        f"echo {READ_ONLY} >&2; exit 1"
    )
    _write_pip(venv, read_only_pip)
    # With this list, later jobs check that the environment is still intact.
    (folder / PACKAGES).write_text(_list_packages(folder))
    _make_read_only(folder)


def _check_inherited(locked: PackageLock, interpreter: BaseInterpreter) -> None:
    """Raise CannotPrepare unless this node has the versions that the lock inherits."""
    installed = interpreter.packages() if locked.inherited else {}
    for name, version in locked.inherited.items():
        if name not in installed or Version(installed[name].version) != Version(version):
            on_this_node = (
                f"{name} {installed[name].version}" if name in installed else f"no {name}"
            )
            raise CannotPrepare(
                f"runtime: the job inherited {name} {version} when it first started, "
                f"but this node has {on_this_node}. Install the same packages on all nodes, "
                "or retry the job without runtime.inherit"
            )


def _add_scripts(venv: Path, base: BaseInterpreter) -> None:
    """Make inherited scripts such as ``torchrun`` run in this environment, not in their own."""
    for script in base.scripts():
        if not os.path.lexists(venv / "bin" / script.name):
            _write_program(
                venv / "bin" / script.name,
                f'exec {shlex.join([str(venv / "bin/python"), str(script)])} "$@"',
            )


def _write_pip(venv: Path, command: str) -> None:
    """Hide the node's ``pip``, which would install into the node's environment."""
    for name in ("pip", "pip3"):
        _write_program(venv / "bin" / name, command)


def _write_program(file: Path, command: str) -> None:
    file.unlink(missing_ok=True)
    file.write_text(f"#!/bin/sh\n{command}\n")
    file.chmod(0o755)


def _run_setup(
    preparation: PreparationContext,
    uv: UvRunner,
    runtime: RuntimeSpec,
    locked: PackageLock,
    base: BaseInterpreter,
    folder: Path,
    env: dict[str, str],
) -> None:
    """Run the job's ``setup`` command in the new environment.

    It gets a ``pip`` that keeps the locked versions, and leaves inherited packages alone.
    """
    preparation.begin("running runtime.setup")
    set_writable(folder, writable=True)  # copies keep the modes of uv's cache
    program = shlex.quote(uv.program)
    packages_before = set(_list_packages(folder).split())
    # While the setup runs, its ``pip`` and ``uv`` are our uv.
    _write_pip(folder / "venv", f'exec {program} pip "$@" {" ".join(uv.pip_options)}')
    _write_program(folder / "venv/bin/uv", f'exec {program} "$@"')
    # uv must keep the versions in pinned.txt, and must not install the names in inherited.txt.
    versions = {package["name"]: package.get("version") for package in locked.packages}
    (folder / "pinned.txt").write_text(
        "".join(f"{name}=={version}\n" for name, version in versions.items() if version)
    )
    inherited = {"keepstep"}
    if runtime.inherits:
        inherited.update(base.packages())
    (folder / "inherited.txt").write_text("\n".join(inherited - versions.keys()))
    constraints = {
        "UV_CONSTRAINT": (folder / "pinned.txt").as_uri(),
        "UV_EXCLUDE": (folder / "inherited.txt").as_uri(),
    }
    try:
        uv.call(list(runtime.setup), folder / "code", "runtime.setup failed", env | constraints)
    except (FileNotFoundError, PermissionError) as error:
        raise UnusableJob(
            f"runtime.setup: cannot execute {runtime.setup[0]!r}: {error.strerror}"
        ) from error
    except UnusableJob as error:
        lacks_file = re.search("No such file|not found|not exist", str(error))
        hint = "; it sees only the files and folders that it names" if lacks_file else ""
        raise UnusableJob(f"{error}{hint}") from None
    (folder / "venv/bin/uv").unlink()
    # The setup may add packages, but the locked ones must stay.
    lost_packages = sorted(packages_before - set(_list_packages(folder).split()))
    if lost_packages:
        raise UnusableJob(
            f"runtime.setup replaced or removed {', '.join(lost_packages[:6])}; "
            "choose versions in runtime.packages instead"
        )


def _make_read_only(folder: Path) -> None:
    """Make the environment read-only, except for the folders of Python's bytecode.

    Those stay writable, because uv does not compile editable packages.
    """
    caches = [
        Path(place, "__pycache__")
        for place, _, files in os.walk(folder)
        if any(name.endswith(".py") for name in files)
    ]
    # Create the folders now, because Python cannot do so later. A parent may be read-only already.
    for cache in caches:
        cache.parent.chmod(0o755)
        cache.mkdir(exist_ok=True)
    set_writable(folder, writable=False)
    for cache in caches:
        cache.chmod(0o755)
