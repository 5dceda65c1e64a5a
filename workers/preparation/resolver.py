"""Chooses the versions of a job's packages, once per job.

The first lock in the job's folder counts for all nodes and attempts.

Installed frameworks are constraints. As mere preferences, they would let the newest torchvision
bring its own torch.
"""

from __future__ import annotations

import contextlib
import hashlib
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from importlib.metadata import Distribution, distributions
from pathlib import Path

from packaging.utils import canonicalize_name
from packaging.version import Version

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.frameworks.versions import TESTED
from workers.contract.group_spec import RuntimeSpec
from workers.preparation import bundle, conflicts, lock
from workers.preparation.context import PreparationContext, UnusableJob
from workers.preparation.interpreter import BaseInterpreter, find_interpreter, write_stand_ins
from workers.preparation.lock import PackageLock
from workers.preparation.requirements import JobRequirements, collect_requirements
from workers.preparation.uv import UvRunner, end_search_at
from workers.storage.folders import open_folder, read_small_file

LARGEST_LOCK = 32 << 20
# The others wait this long for its lock, so that a thousand nodes do not ask the index at once.
FIRST_NODE_S = 120.0
POLL_S = 0.01
LONGEST_POLL_S = 2.0
REUSE_S = 600.0  # equal jobs share a resolution for at most this long
# Beside the copy of the code.
STAND_INS = "installed"
EXCLUDED = "excluded.txt"
OF_KEEPSTEP = ("numpy>=1.23", "xxhash>=3")  # what a rank imports; it gets the node's own KeepStep


def resolve_job_lock(
    preparation: PreparationContext,
    uv: UvRunner,
    runtime: RuntimeSpec,
    is_first: bool,
    of_image: BaseInterpreter | None,
) -> tuple[PackageLock, BaseInterpreter]:
    """Return the job's lock and this node's interpreter for it.

    ``is_first``: of the nodes. Raises CannotPrepare, errors of storage.
    """
    url = preparation.spec.storage_url
    interpreter = of_image
    found = _read_lock(url) or (None if is_first else _wait_for_lock(preparation))
    if found is None:
        interpreter = of_image or find_interpreter(preparation, uv, runtime.python)
        open_folder(url).create(
            lock.NAME, _reuse_or_resolve(preparation, uv, runtime, interpreter).text.encode()
        )
        found = _read_lock(url)
        assert found is not None
    if of_image is not None and of_image.minor != found.python:
        raise UnusableJob(
            f"runtime.image: it has Python {of_image.minor}, "
            f"but the job's packages are for {found.python}; retry the job"
        )
    if interpreter is None or interpreter.minor != found.python:
        interpreter = find_interpreter(preparation, uv, runtime.python or found.python)
    return found, interpreter


def _read_lock(storage_url: str) -> PackageLock | None:
    try:
        return PackageLock.parse(
            read_small_file(open_folder(storage_url), lock.NAME, LARGEST_LOCK).decode()
        )
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise UnusableJob(
            f"cannot read {storage_url}/{lock.NAME}: {error}; "
            "delete it to choose the versions again"
        ) from error


def _wait_for_lock(preparation: PreparationContext) -> PackageLock | None:
    began = time.monotonic()
    while (found := _read_lock(preparation.spec.storage_url)) is None and (
        waited := time.monotonic() - began
    ) < FIRST_NODE_S:
        preparation.check()
        time.sleep(min(POLL_S + waited / 20, LONGEST_POLL_S))
    return found


def _reuse_or_resolve(
    preparation: PreparationContext,
    uv: UvRunner,
    runtime: RuntimeSpec,
    interpreter: BaseInterpreter,
) -> PackageLock:
    spec = preparation.spec
    parent_url = preparation.find_parent_url()
    earlier = None if parent_url is None else _read_lock(parent_url)
    if spec.parent_url is not None and earlier is None:
        preparation.log(
            "the job that this one retries has no lock, so the versions are chosen again"
        )
    asked = (
        runtime,
        spec.framework,
        spec.bundle_url if runtime.reads_code else None,
        uv.secrets,
        sorted(uv.variables.items()),
        earlier,
    )
    given = (
        interpreter,
        interpreter.listing() if runtime.inherits else None,
        time.time() // REUSE_S,
    )

    def make(folder: Path) -> None:
        preparation.begin("choosing the versions of its packages")
        # Not below /tmp: see cache.default_cache_root.
        with tempfile.TemporaryDirectory(dir=folder) as scratch:
            (folder / lock.NAME).write_text(
                _resolve(
                    preparation, uv, runtime, interpreter, earlier, Path(scratch).resolve()
                ).text
            )

    name = f"lock-{hashlib.sha256(repr((asked, given)).encode()).hexdigest()[:32]}"
    with contextlib.closing(preparation.entry(name, "the versions of its packages", make)) as entry:
        return PackageLock.parse((entry.path / lock.NAME).read_text())


def _resolve(
    preparation: PreparationContext,
    uv: UvRunner,
    runtime: RuntimeSpec,
    interpreter: BaseInterpreter,
    earlier: PackageLock | None,
    scratch: Path,
) -> PackageLock:
    spec = preparation.spec
    code = scratch / "code"
    code.mkdir()
    end_search_at(scratch)
    bundle.unpack_bundle(spec.bundle_url if runtime.reads_code else None, code)
    wanted = collect_requirements(runtime, uv, interpreter, code)
    installed = interpreter.packages() if runtime.inherits else {}
    frameworks: list[str] = [
        canonicalize_name(module) for module in interpreter.frameworks if runtime.inherits
    ]
    wanted.lines += _missing_frameworks(spec.framework, wanted.names, frameworks)
    without_metadata = set(frameworks) - installed.keys() - wanted.names
    (scratch / EXCLUDED).write_text("\n".join(["keepstep", "keepstep-server", *without_metadata]))
    write_stand_ins(interpreter, installed, scratch / STAND_INS)
    available = {name: str(Version(package.version)) for name, package in installed.items()}
    # A retry keeps the versions of its parent.
    preferred = available | (earlier.versions if earlier else {})
    kept = [name for name in frameworks if name in available and preferred[name] == available[name]]
    resolve = partial(_compile, uv, wanted, interpreter, available, earlier, code)
    found, kept = _keep_installed(kept, resolve, preparation.log)
    warnings = _find_held_back(found, wanted, resolve) if kept else []
    more = _fit_leftovers(uv, replace(found, indexes=wanted.indexes), interpreter, installed, code)
    if more:
        wanted.lines += more
        try:
            found = resolve(kept)
        except UnusableJob:
            warnings.append(
                f"The job's packages may fail without {', '.join(more)}, "
                "which KeepStep cannot install. If so, don't inherit"
            )
    warnings += conflicts.describe_broken(found, installed)
    name = lock.keep_allowed_files(found, wanted.hashes)
    if name:
        raise UnusableJob(
            f"runtime: the index has no file of {name} with a hash that your requirements allow; "
            "check where it comes from"
        )
    sources = sorted(
        {
            str(path.relative_to(code))
            for word in lock.list_source_paths(found.packages, runtime.setup)
            for path in _find_named_paths(code, word)
        }
    )
    found = replace(
        found, sources=sources, sources_sha256=bundle.hash_bundle_paths(spec.bundle_url, sources)
    )
    return lock.without_secrets(
        replace(found, indexes=wanted.indexes, warnings=warnings), uv.secrets
    )


def _missing_frameworks(framework: str, asked: set[str], importable: list[str]) -> list[str]:
    """Return the packages that the job's framework needs, and that the job has not asked for."""
    row = FRAMEWORKS[framework]
    missing = []
    for package in filter(None, (row.module, *row.packages)):
        names = (package, f"{package}-cpu", f"{package}-rocm", f"pytorch-{package}")
        if asked.isdisjoint(names):
            missing.append(next((name for name in names if name in importable), package))
    return missing


def _keep_installed(
    names: list[str], resolve: Callable[[list[str]], PackageLock], log: Callable[[str], None]
) -> tuple[PackageLock, list[str]]:
    """Return a lock that replaces only those of ``names`` that the job's requirements rule out, and
    the names that it keeps.

    ``resolve`` gets the ones to keep.
    """
    if names:
        with contextlib.suppress(UnusableJob):
            return resolve(names), names
        log("trying again, now with other versions of the installed frameworks too")
    found = resolve([])
    kept: list[str] = []
    for name in names:
        with contextlib.suppress(UnusableJob):
            if any(package["name"] == name for package in found.packages):
                found = resolve([*kept, name])
            kept.append(name)
    return found, kept


def _find_held_back(
    found: PackageLock, wanted: JobRequirements, resolve: Callable[[list[str]], PackageLock]
) -> list[str]:
    asked = wanted.names & {package["name"] for package in found.packages}
    if asked:
        with contextlib.suppress(UnusableJob):
            return conflicts.describe_held_back(found, resolve([]), asked)
    return []


def _fit_leftovers(
    uv: UvRunner,
    found: PackageLock,
    interpreter: BaseInterpreter,
    installed: dict[str, Distribution],
    code: Path,
) -> list[str]:
    """Return more requirements, so that the job's version of a package does not break on the
    dependencies of the inherited one.
    """
    replacements = []
    leftovers = {}
    for package in found.packages:
        names = conflicts.find_leftovers(package["name"], found, installed)
        if names and package.get("wheels"):
            replacements.append(package)
            leftovers.update({name: installed[name] for name in sorted(names)})
    if not replacements:
        return []
    # A lock lacks the extras, so read them from the wheels. uv caches those for the build.
    target = code.parent / "replacements"
    options = ["--python", interpreter.path, "--target", str(target)]
    uv.install(replace(found, packages=replacements), options, code, {"UV_COMPILE_BYTECODE": "0"})
    return conflicts.fit_leftovers(distributions(path=[str(target)]), leftovers)


def _compile(
    uv: UvRunner,
    wanted: JobRequirements,
    interpreter: BaseInterpreter,
    available: dict[str, str],
    earlier: PackageLock | None,
    code: Path,
    kept: list[str],
) -> PackageLock:
    """``available``: the versions of the installed packages.

    Those in ``kept`` must stay, and the others are preferred.
    """
    tested = {name.replace("_", "-"): f"{version}.0" for name, version in TESTED.items()}
    stand_ins = code.parent / STAND_INS
    excluded = code.parent / EXCLUDED
    (code / ".keepstep.kept").write_text("".join(f"{name}=={available[name]}\n" for name in kept))
    # The job's own would count only if its code happens to be unpacked.
    (code / "uv.toml").write_text("")
    (code / ".keepstep.in").write_text(
        "\n".join([*wanted.lines, *OF_KEEPSTEP, "-c .keepstep.kept"])
    )
    (code / lock.NAME).write_text(
        lock.format_preferences(
            tested | available, earlier and lock.with_secrets(earlier, uv.secrets)
        )
    )
    env = wanted.env | {
        "UV_FIND_LINKS": ",".join(
            filter(None, (stand_ins.as_uri(), uv.variables.get("UV_FIND_LINKS")))
        )
    }
    options = (
        "--quiet",
        "--python",
        interpreter.path,
        "--excludes",
        excluded,
        "--output-file",
        lock.NAME,
    )
    uv.run(
        "pip",
        "compile",
        ".keepstep.in",
        *options,
        cwd=code,
        what="runtime: cannot choose the packages",
        env=env,
    )
    return lock.parse_uv_lock(
        (code / lock.NAME).read_text(), interpreter.minor, available, str(code)
    )


def _find_named_paths(code: Path, word: str) -> list[Path]:
    """Return the files and folders that a word of a command names, also as a pattern."""
    with contextlib.suppress(OSError, ValueError):  # too long, or no valid pattern
        return [code / word] if (code / word).exists() else [*code.glob(word)]
    return []
