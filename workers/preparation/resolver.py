"""Collects what a job asks for, and chooses the versions of its packages, once per job.

Requirements come from the spec, its requirements files and its uv project. The first lock in the
job's folder counts for all nodes and attempts. A job's *parent* is the one that it retries.

Installed frameworks are constraints. As mere preferences, they would let the newest torchvision
bring its own torch.
"""

import contextlib
import hashlib
import re
import tempfile
import time
import tomllib
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.metadata import Distribution
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

from keepstep.frameworks.registry import FRAMEWORKS, TESTED
from keepstep.protocol.node_files import read_job_text
from keepstep.system.xxh3 import load_system_library
from workers.contract.group_spec import RuntimeSpec
from workers.preparation import lock, working_dir
from workers.preparation.context import PreparationContext, UnusableJob
from workers.preparation.interpreter import (
    BaseInterpreter,
    find_interpreter,
    list_distributions,
    write_stand_ins,
)
from workers.preparation.lock import PackageLock
from workers.preparation.uv import UvRunner, end_search_at
from workers.storage.folders import open_folder, read_small_file

_PYPI = "https://pypi.org/simple"


@dataclass
class JobRequirements:
    """The packages that a job asks for.

    ``lines``: the requirements and options, as uv reads them.
    ``names``: the canonical names of the packages.
    ``hashes``: the SHA-256 hashes that the user allows, by name.
    ``indexes``: the URLs of indexes that have a login in a variable.
    ``env``: more variables for uv.
    """

    lines: list[str] = field(default_factory=list)
    names: set[str] = field(default_factory=set)
    hashes: dict[str, set[str]] = field(default_factory=dict)
    indexes: list[str] = field(default_factory=list)
    env: dict[str, str] = field(default_factory=dict)

    def note(self, line: str) -> None:
        """Remember what uv does not carry from a line into its lock: a name, hashes or an index."""
        name_match = re.match(r"\s*([A-Za-z0-9][\w.-]*)", line)
        if name_match:
            name = canonicalize_name(name_match.group(1))
            self.names.add(name)
            hashes = re.findall(r"--hash[= ]sha256:(\w+)", line)
            if hashes:
                self.hashes.setdefault(name, set()).update(hashes)
            return
        # Only an index whose URL has a ${VARIABLE} matters: uv needs that login again to download.
        index_with_login = re.match(
            r"\s*(?:-i|--index-url|--extra-index-url)[= ]\s*(\S*\$\{\S+)", line
        )
        if index_with_login:
            self.indexes.append(index_with_login.group(1))


def collect_requirements(
    runtime: RuntimeSpec, uv: UvRunner, interpreter: BaseInterpreter, code: Path
) -> JobRequirements:
    """Collect requirements from the job's spec, uv project and requirements file.

    ``code``: a copy of the job's code. Raises CannotPrepare.
    """
    requirements = JobRequirements(lines=list(runtime.packages))
    if runtime.project is not None:
        requirements.lines += _export_project(uv, code, runtime.project)
    # uv will resolve these lines into a lock, which omits some of what they say, such as their
    # hashes. ``note`` records those facts.
    for line in requirements.lines:
        requirements.note(line)
    if runtime.project is not None:
        _add_project(requirements, code / runtime.project, interpreter)
    if runtime.requirements is not None:
        file = code / runtime.requirements
        if not file.is_file():
            raise UnusableJob(
                f"runtime.requirements: {runtime.requirements} is not among the uploaded files; "
                "give a path below working_dir"
            )
        requirements.lines.append(f"-r {runtime.requirements}")
        _note_file(requirements, file, visited=set())
    return requirements


def _note_file(requirements: JobRequirements, file: Path, visited: set[Path]) -> None:
    """Note each line of a requirements file, and of the files that it includes."""
    if not file.is_file() or file.resolve() in visited:
        return
    visited.add(file.resolve())
    text = re.sub(r"\\\r?\n", " ", read_job_text(file.resolve()))  # join continued lines
    for line in text.splitlines():
        include = re.match(r"\s*(?:-r|--requirement)[= ]?\s*(\S+)", line)
        if include:
            _note_file(requirements, file.parent / include.group(1), visited)
        without_comment = line.partition(" #")[0]
        requirements.note(without_comment)


def _export_project(uv: UvRunner, code: Path, project: str) -> list[str]:
    """Return the packages in the project's uv.lock as lines of a requirements file.

    As plain requirements, they are installed from the node's package indexes, which may be mirrors
    of the indexes in uv.lock.
    """
    for name in ("pyproject.toml", "uv.lock"):
        if not (code / project / name).is_file():
            raise UnusableJob(
                f"runtime.project: {project}/{name} is not among the uploaded files; "
                "name the folder that `uv lock` writes to"
            )
    # Hashes are left out here, because ``_add_project`` reads them from uv.lock.
    options = (
        "--frozen",
        "--no-dev",
        "--no-hashes",
        "--no-header",
        "--no-annotate",
        "--output-file",
        code / ".keepstep.txt",
    )
    uv.run(
        "export",
        "--quiet",
        *options,
        cwd=code / project,
        what="runtime.project: cannot read the project",
    )
    # The exported paths are relative to the project, but uv will read them in the root of the code.
    return [
        re.sub(r"^(-e )?\.", rf"\1./{project}/.", line)
        for line in read_job_text(code / ".keepstep.txt").splitlines()
    ]


def _add_project(
    requirements: JobRequirements, project: Path, interpreter: BaseInterpreter
) -> None:
    """Check a uv project's lock, and take over its hashes and its indexes."""
    locked = tomllib.loads(read_job_text(project / "uv.lock"))
    needed = locked.get("requires-python", "")
    if ".".join(map(str, interpreter.version)) not in SpecifierSet(needed):
        raise UnusableJob(
            f"runtime.python: the project needs Python {needed}, not {interpreter.minor}; "
            "set runtime.python"
        )
    packages = locked.get("package", ())
    _check_lock_is_current(tomllib.loads(read_job_text(project / "pyproject.toml")), packages)
    for package in packages:
        files = [*package.get("wheels", ()), package.get("sdist", {})]
        hashes = {
            file["hash"].removeprefix("sha256:")
            for file in files
            if file.get("hash", "").startswith("sha256:")
        }
        if hashes:
            requirements.hashes.setdefault(package["name"], set()).update(hashes)
    # Let uv search the other indexes and local folders from which the project has packages.
    registries = {package["source"].get("registry", _PYPI) for package in packages}
    for url in sorted(registries - {_PYPI}):
        requirements.lines.append(
            f"--extra-index-url {url}" if "://" in url else f"--find-links {project / url}"
        )
        # By default, uv uses only the first index that has a package, which may lack the locked
        # version. Searching all is safe here, because we check the hashes.
        requirements.env["UV_INDEX_STRATEGY"] = "unsafe-best-match"


def _check_lock_is_current(project: dict[str, Any], packages: list[dict[str, Any]]) -> None:
    """Raise UnusableJob if pyproject.toml has a dependency that the locked ``packages`` miss.

    We cannot use uv's own check, which refuses each lock that was made with another mirror.
    """
    overridden = {
        canonicalize_name(Requirement(text).name)
        for text in project.get("tool", {}).get("uv", {}).get("override-dependencies", ())
    }
    for requirement in map(Requirement, project.get("project", {}).get("dependencies", ())):
        name = canonicalize_name(requirement.name)
        versions = [package.get("version") for package in packages if package["name"] == name]
        fits = any(
            version is None or requirement.specifier.contains(version, prereleases=True)
            for version in versions
        )
        # An overridden requirement, or one with a condition, need not be met.
        if not (fits or name in overridden or requirement.marker):
            raise UnusableJob(
                f"runtime.project: pyproject.toml needs {requirement}, "
                "but uv.lock does not have that; run `uv lock`"
            )


LARGEST_LOCK = 32 << 20
# Other nodes wait this long for the first one's lock, so that they don't all ask the index at once.
FIRST_NODE_S = 120.0
POLL_S = 0.01
LONGEST_POLL_S = 2.0
REUSE_S = 600.0  # equal jobs share a resolution for at most this long
# Beside the copy of the code.
STAND_INS = "installed"
EXCLUDED = "excluded.txt"


def resolve_job_lock(
    preparation: PreparationContext,
    uv: UvRunner,
    runtime: RuntimeSpec,
    is_first: bool,
    image_python: BaseInterpreter | None,
) -> tuple[PackageLock, BaseInterpreter]:
    """Return the job's lock and this node's interpreter for it. Create the lock if there is none.

    ``is_first``: this is the job's first node, for whose lock the others wait.
    ``image_python``: the Python in the job's image, if it has one.

    Raises CannotPrepare, errors of storage.
    """
    url = preparation.spec.storage_url
    interpreter = image_python
    job_lock = _read_lock(url)
    if job_lock is None and not is_first:
        job_lock = _wait_for_lock(preparation)
    if job_lock is None:
        interpreter = image_python or find_interpreter(preparation, uv, runtime.python)
        new_lock = _reuse_or_resolve(preparation, uv, runtime, interpreter)
        open_folder(url).create(lock.NAME, new_lock.text.encode())
        job_lock = _read_lock(url)  # another node may have been faster
        assert job_lock is not None
    if image_python is not None and image_python.minor != job_lock.python:
        raise UnusableJob(
            f"runtime.image: it has Python {image_python.minor}, "
            f"but the job's packages are for {job_lock.python}; retry the job"
        )
    # The lock may come from another node. Then find the version of Python that it is for.
    if interpreter is None or interpreter.minor != job_lock.python:
        interpreter = find_interpreter(preparation, uv, runtime.python or job_lock.python)
    return job_lock, interpreter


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
    """Return the lock once the first node has stored it; None after FIRST_NODE_S."""
    began = time.monotonic()
    while True:
        job_lock = _read_lock(preparation.spec.storage_url)
        waited_s = time.monotonic() - began
        if job_lock is not None or waited_s >= FIRST_NODE_S:
            return job_lock
        preparation.check()
        time.sleep(min(POLL_S + waited_s / 20, LONGEST_POLL_S))  # ever longer pauses


def _reuse_or_resolve(
    preparation: PreparationContext,
    uv: UvRunner,
    runtime: RuntimeSpec,
    interpreter: BaseInterpreter,
) -> PackageLock:
    """Resolve the job's requirements, or reuse the cached lock of an equal, recent job."""
    spec = preparation.spec
    parent_url = preparation.find_parent_url()
    parent_lock = None if parent_url is None else _read_lock(parent_url)
    if spec.parent_url is not None and parent_lock is None:
        preparation.log(
            "the job that this one retries has no lock, so the versions are chosen again"
        )
    # These facts are all that the result depends on, so their hash names the lock in the cache.
    job_facts = (
        runtime,
        spec.framework,
        spec.bundle_url if runtime.reads_code else None,
        uv.secrets,
        sorted(uv.variables.items()),
        parent_lock,
    )
    node_facts = (
        interpreter,
        interpreter.listing() if runtime.inherits else None,
        time.time() // REUSE_S,  # so that a cached lock expires
    )

    def make(folder: Path) -> None:
        preparation.begin("choosing the versions of its packages")
        # Work inside the cache, not below /tmp. Any user can write there, and build tools take
        # settings from all folders above.
        with tempfile.TemporaryDirectory(dir=folder) as scratch:
            scratch_path = Path(scratch).resolve()
            job_lock = _resolve(preparation, uv, runtime, interpreter, parent_lock, scratch_path)
            (folder / lock.NAME).write_text(job_lock.text)

    name = f"lock-{hashlib.sha256(repr((job_facts, node_facts)).encode()).hexdigest()[:32]}"
    with contextlib.closing(
        preparation.use_cache_entry(name, "the versions of its packages", make)
    ) as entry:
        return PackageLock.parse(read_job_text(entry.path / lock.NAME))


def _resolve(
    preparation: PreparationContext,
    uv: UvRunner,
    runtime: RuntimeSpec,
    interpreter: BaseInterpreter,
    parent_lock: PackageLock | None,
    scratch: Path,
) -> PackageLock:
    """Choose the versions of the job's packages, in the empty folder ``scratch``.

    The installed frameworks stay if they can. A retry prefers the versions of its ``parent_lock``.
    """
    spec = preparation.spec
    code = scratch / "code"
    code.mkdir()
    end_search_at(scratch)  # uv must not take settings from the folders above
    working_dir.unpack_bundle(spec.bundle_url if runtime.reads_code else None, code)
    requirements = collect_requirements(runtime, uv, interpreter, code)

    # Show uv what the job inherits. It cannot see installed packages, so each gets a stand-in: a
    # wheel with only its metadata. uv must not install KeepStep, which ranks get from the node, nor
    # a framework that is importable but has no metadata, unless the job asks for it.
    installed = interpreter.packages() if runtime.inherits else {}
    frameworks: list[str] = []
    if runtime.inherits:
        frameworks = [canonicalize_name(module) for module in interpreter.frameworks]
    requirements.lines += _list_missing_frameworks(spec.framework, requirements.names, frameworks)
    requirements.lines += _list_rank_requirements(runtime, uv)
    without_metadata = set(frameworks) - installed.keys() - requirements.names
    (scratch / EXCLUDED).write_text("\n".join(["keepstep", "keepstep-server", *without_metadata]))
    write_stand_ins(interpreter, installed, scratch / STAND_INS)
    available = {name: str(Version(package.version)) for name, package in installed.items()}

    # Resolve, and keep each installed framework, unless the parent had another version of it.
    preferred = available | (parent_lock.versions if parent_lock else {})
    kept = [name for name in frameworks if name in available and preferred[name] == available[name]]
    resolve = partial(_compile_lock, uv, requirements, interpreter, available, parent_lock, code)
    job_lock, kept = _keep_installed(kept, resolve, preparation.log)
    # Warn if keeping the frameworks gives the job older versions of what it has asked for.
    warnings = _find_held_back(job_lock, requirements, resolve) if kept else []

    # Resolve again if inherited packages would break the job's own.
    with_indexes = replace(job_lock, indexes=requirements.indexes)
    extra_requirements = _fit_leftovers(uv, with_indexes, interpreter, installed, code)
    if extra_requirements:
        requirements.lines += extra_requirements
        try:
            job_lock = resolve(kept)
        except UnusableJob:
            warnings.append(
                f"The job's packages may fail without {', '.join(extra_requirements)}, "
                "which KeepStep cannot install. If so, don't inherit"
            )
    warnings += lock.describe_broken(job_lock, installed)

    _apply_hashes(job_lock, requirements)
    job_lock = _add_sources(job_lock, runtime, code, spec.bundle_url)
    job_lock = replace(job_lock, indexes=requirements.indexes, warnings=warnings)
    return lock.without_secrets(job_lock, uv.secrets)


def _apply_hashes(job_lock: PackageLock, requirements: JobRequirements) -> None:
    """Remove the files that the user's hashes rule out. Raises UnusableJob if none is left."""
    name = lock.keep_allowed_files(job_lock, requirements.hashes)
    if name:
        raise UnusableJob(
            f"runtime: the index has no file of {name} with a hash that your requirements allow; "
            "check where it comes from"
        )


def _add_sources(
    job_lock: PackageLock, runtime: RuntimeSpec, code: Path, bundle_url: str | None
) -> PackageLock:
    """Return the lock with the paths in the job's code that the build needs, and their hash.

    These are the local files that the locked packages name, and each word of the ``setup`` command
    that names a file or folder in ``code``.
    """
    sources = sorted(
        {
            str(path.relative_to(code))
            for word in lock.list_source_paths(job_lock.packages, runtime.setup)
            for path in _find_named_paths(code, word)
        }
    )
    sources_sha256 = working_dir.hash_bundle_paths(bundle_url, sources)
    return replace(job_lock, sources=sources, sources_sha256=sources_sha256)


def _list_rank_requirements(runtime: RuntimeSpec, uv: UvRunner) -> list[str]:
    """Return the packages that KeepStep needs in a rank. The rank gets KeepStep from the node.

    Few environments have xxhash. Without a network, the system's library of that name serves.
    """
    is_offline = "UV_OFFLINE" in uv.variables and runtime.image is None
    has_library = is_offline and load_system_library() is not None
    return ["numpy>=1.23"] if has_library else ["numpy>=1.23", "xxhash>=3"]


def _list_missing_frameworks(framework: str, asked: set[str], importable: list[str]) -> list[str]:
    """Return the packages that the job's framework needs, and that the job has not asked for.

    ``asked``: the names in the job's requirements. ``importable``: the frameworks that it inherits.
    """
    description = FRAMEWORKS[framework]
    missing = []
    for package in filter(None, (description.module, *description.packages)):
        # A package may go by another name, such as tensorflow-cpu or pytorch-lightning.
        variants = (package, f"{package}-cpu", f"{package}-rocm", f"pytorch-{package}")
        if asked.isdisjoint(variants):
            # Prefer the variant that is installed.
            missing.append(next((name for name in variants if name in importable), package))
    return missing


def _keep_installed(
    names: list[str], resolve: Callable[[list[str]], PackageLock], log: Callable[[str], None]
) -> tuple[PackageLock, list[str]]:
    """Return a lock that keeps as many of the installed frameworks ``names`` as it can.

    Also return the names that it keeps. Earlier names win. ``resolve`` takes the names that must
    stay, and raises UnusableJob if the job's requirements rule that out.
    """
    if names:
        with contextlib.suppress(UnusableJob):
            return resolve(names), names
        log("trying again, now with other versions of the installed frameworks too")
    # Not all can stay. So resolve without constraints, and then add them one by one. A framework
    # that the lock does not replace stays without another try.
    job_lock = resolve([])
    kept: list[str] = []
    for name in names:
        with contextlib.suppress(UnusableJob):
            is_replaced = any(package["name"] == name for package in job_lock.packages)
            if is_replaced:
                job_lock = resolve([*kept, name])
            kept.append(name)
    return job_lock, kept


def _find_held_back(
    job_lock: PackageLock,
    requirements: JobRequirements,
    resolve: Callable[[list[str]], PackageLock],
) -> list[str]:
    """Return a warning for each requested package that the installed frameworks keep older."""
    asked = requirements.names & {package["name"] for package in job_lock.packages}
    if asked:
        with contextlib.suppress(UnusableJob):
            return lock.describe_held_back(job_lock, resolve([]), asked)
    return []


def _fit_leftovers(
    uv: UvRunner,
    job_lock: PackageLock,
    interpreter: BaseInterpreter,
    installed: dict[str, Distribution],
    code: Path,
) -> list[str]:
    """Return further requirements that replace inherited packages which would break the job's.

    If the job has its own version of a package, the dependencies of the inherited version stay
    importable. The new version may use such a leftover, although it is too old or too new.
    """
    replacements = []
    leftovers = {}
    for package in job_lock.packages:
        names = lock.find_leftovers(package["name"], job_lock, installed)
        if names and package.get("wheels"):
            replacements.append(package)
            leftovers.update({name: installed[name] for name in sorted(names)})
    if not replacements:
        return []
    # A package's optional dependencies (its extras) say which versions of a leftover it accepts. A
    # lock lacks them, so install the wheels into a scratch folder and read their metadata. uv
    # caches the wheels, so the build does not download them again.
    target = code.parent / "replacements"
    options = ["--python", interpreter.path, "--target", str(target)]
    uv.install(
        replace(job_lock, packages=replacements), options, code, {"UV_COMPILE_BYTECODE": "0"}
    )
    return lock.fit_leftovers(list_distributions([str(target)]), leftovers)


def _compile_lock(
    uv: UvRunner,
    requirements: JobRequirements,
    interpreter: BaseInterpreter,
    available: dict[str, str],
    parent_lock: PackageLock | None,
    code: Path,
    kept: list[str],
) -> PackageLock:
    """Let uv resolve the requirements once, and return its lock. Raises UnusableJob.

    ``available``: the versions of the installed packages. Those in ``kept`` must stay, and the
    others are preferred.
    """
    # For frameworks that are not installed, prefer the versions that KeepStep is tested with.
    tested = {name.replace("_", "-"): f"{version}.0" for name, version in TESTED.items()}
    stand_ins = code.parent / STAND_INS
    excluded = code.parent / EXCLUDED
    (code / ".keepstep.kept").write_text("".join(f"{name}=={available[name]}\n" for name in kept))
    # Blank the job's own uv.toml. We unpack the job's code only if its requirements need it, and
    # uv's settings must not depend on that.
    (code / "uv.toml").write_text("")
    (code / ".keepstep.in").write_text("\n".join([*requirements.lines, "-c .keepstep.kept"]))
    # A stored lock has placeholders for the secrets in its URLs, so fill them in for uv.
    if parent_lock:
        parent_lock = lock.with_secrets(parent_lock, uv.secrets)
    # uv keeps the versions that it finds in its output file where it can.
    (code / lock.NAME).write_text(lock.format_preferences(tested | available, parent_lock))
    # The stand-ins are wheels with only the metadata of the installed packages.
    find_links = filter(None, (stand_ins.as_uri(), uv.variables.get("UV_FIND_LINKS")))
    env = requirements.env | {"UV_FIND_LINKS": ",".join(find_links)}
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
        read_job_text(code / lock.NAME), interpreter.minor, available, str(code)
    )


def _find_named_paths(code: Path, word: str) -> list[Path]:
    """Return the files and folders that a word of a command names, also as a pattern."""
    with contextlib.suppress(OSError, ValueError):  # too long, or no valid pattern
        return [code / word] if (code / word).exists() else [*code.glob(word)]
    return []
