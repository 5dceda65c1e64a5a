"""Collects what a job asks for: from its spec, its requirements files and its uv project."""

from __future__ import annotations

import re
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from keepstep.protocol.node_files import read_job_text
from workers.contract.group_spec import RuntimeSpec
from workers.preparation.context import UnusableJob
from workers.preparation.interpreter import BaseInterpreter
from workers.preparation.uv import UvRunner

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
