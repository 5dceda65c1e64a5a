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

from workers.contract.group_spec import RuntimeSpec
from workers.preparation.context import UnusableJob
from workers.preparation.interpreter import BaseInterpreter
from workers.preparation.uv import UvRunner

_PYPI = "https://pypi.org/simple"


@dataclass
class JobRequirements:
    """The packages that a job asks for.

    ``lines``: for uv.
    ``names``: of the packages. ``hashes``: the SHA-256 that the user allows, by name. ``indexes``:
    URLs with a login in a variable. ``env``: more variables for uv.
    """

    lines: list[str] = field(default_factory=list)
    names: set[str] = field(default_factory=set)
    hashes: dict[str, set[str]] = field(default_factory=dict)
    indexes: list[str] = field(default_factory=list)
    env: dict[str, str] = field(default_factory=dict)

    def note(self, line: str) -> None:
        """Remember what uv does not carry from a requirement into its lock."""
        name = re.match(r"\s*([A-Za-z0-9][\w.-]*)", line)
        if name:
            self.names.add(canonicalize_name(name[1]))
            hashes = re.findall(r"--hash[= ]sha256:(\w+)", line)
            if hashes:
                self.hashes.setdefault(canonicalize_name(name[1]), set()).update(hashes)
        elif index := re.match(r"\s*(?:-i|--index-url|--extra-index-url)[= ]\s*(\S*\$\{\S+)", line):
            self.indexes.append(index[1])


def collect_requirements(
    runtime: RuntimeSpec, uv: UvRunner, interpreter: BaseInterpreter, code: Path
) -> JobRequirements:
    """Collect requirements from the job's spec, uv project and requirements file.

    ``code``: a copy of the job's code. Raises CannotPrepare.
    """
    wanted = JobRequirements(
        [
            *runtime.packages,
            *([] if runtime.project is None else _export(uv, code, runtime.project)),
        ]
    )
    for line in wanted.lines:
        wanted.note(line)
    if runtime.project is not None:
        _add_project(wanted, code / runtime.project, interpreter)
    if runtime.requirements is not None:
        file = code / runtime.requirements
        if not file.is_file():
            raise UnusableJob(
                f"runtime.requirements: {runtime.requirements} is not among the uploaded files; "
                "give a path below working_dir"
            )
        wanted.lines.append(f"-r {runtime.requirements}")
        _note_file(wanted, file, set())
    return wanted


def _note_file(wanted: JobRequirements, file: Path, seen: set[Path]) -> None:
    if file.is_file() and file.resolve() not in seen:
        seen.add(file.resolve())
        for line in re.sub(r"\\\r?\n", " ", file.read_text(errors="replace")).splitlines():
            nested = re.match(r"\s*(?:-r|--requirement)[= ]?\s*(\S+)", line)
            if nested:
                _note_file(wanted, file.parent / nested[1], seen)
            wanted.note(line.partition(" #")[0])


def _export(uv: UvRunner, code: Path, project: str) -> list[str]:
    """Return the project's lock as requirements.

    They go through the node's indexes, which may be mirrors of the ones in uv.lock.
    """
    for name in ("pyproject.toml", "uv.lock"):
        if not (code / project / name).is_file():
            raise UnusableJob(
                f"runtime.project: {project}/{name} is not among the uploaded files; "
                "name the folder that `uv lock` writes to"
            )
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
    return [
        re.sub(r"^(-e )?\.", rf"\1./{project}/.", line)
        for line in (code / ".keepstep.txt").read_text().splitlines()
    ]


def _add_project(wanted: JobRequirements, project: Path, interpreter: BaseInterpreter) -> None:
    locked = tomllib.loads((project / "uv.lock").read_text())
    if ".".join(map(str, interpreter.version)) not in SpecifierSet(
        needed := locked.get("requires-python", "")
    ):
        raise UnusableJob(
            f"runtime.python: the project needs Python {needed}, not {interpreter.minor}; "
            "set runtime.python"
        )
    packages = locked.get("package", ())
    _check_current(tomllib.loads((project / "pyproject.toml").read_text()), packages)
    for package in packages:
        files = [*package.get("wheels", ()), package.get("sdist", {})]
        hashes = {
            file["hash"].removeprefix("sha256:")
            for file in files
            if file.get("hash", "").startswith("sha256:")
        }
        if hashes:
            wanted.hashes.setdefault(package["name"], set()).update(hashes)
    for url in sorted({package["source"].get("registry", _PYPI) for package in packages} - {_PYPI}):
        wanted.lines.append(
            f"--extra-index-url {url}" if "://" in url else f"--find-links {project / url}"
        )
        # The first index may lack a version; the hashes keep this safe.
        wanted.env["UV_INDEX_STRATEGY"] = "unsafe-best-match"


def _check_current(project: dict[str, Any], packages: list[dict[str, Any]]) -> None:
    """uv's own check would refuse each lock that was made with another mirror."""
    overridden = {
        canonicalize_name(Requirement(text).name)
        for text in project.get("tool", {}).get("uv", {}).get("override-dependencies", ())
    }
    for needed in map(Requirement, project.get("project", {}).get("dependencies", ())):
        name = canonicalize_name(needed.name)
        versions = [package.get("version") for package in packages if package["name"] == name]
        fits = any(
            version is None or needed.specifier.contains(version, prereleases=True)
            for version in versions
        )
        if not (fits or name in overridden or needed.marker):
            raise UnusableJob(
                f"runtime.project: pyproject.toml needs {needed}, but uv.lock does not have that; "
                "run `uv lock`"
            )
