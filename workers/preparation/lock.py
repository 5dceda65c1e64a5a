"""A job's lock: its exact packages, and where they do not fit the inherited ones. PURE.

The lock is a ``pylock.toml`` (PEP 751). Paths in it are relative to the job's code. The table
``tool.keepstep`` has what the standard lacks.

A resolver misses conflicts with inherited packages, because it sees only what the job requires.
``installed`` always has the inherited packages, by canonical name. A *replacement* is the job's own
version of one. The dependencies of the inherited version stay importable, and are *leftovers*.
"""

import contextlib
import copy
import posixpath
import re
import shlex
import tomllib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib.metadata import Distribution
from typing import Any
from urllib.parse import quote, unquote

import tomli_w
from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

NAME = "pylock.toml"
SHORTEST_SECRET = 8  # characters; a shorter value may be in a URL by chance
LockedPackage = dict[str, Any]


@dataclass(frozen=True)
class PackageLock:
    """The exact packages of a job's environment.

    ``python``: such as "3.12".
    ``inherited``: versions of the packages that the interpreter must already have, by name.
    ``sources``: the paths of the job's code that the environment is made from.
    ``sources_sha256``: the hash of their content.
    ``indexes``: URLs whose logins the installation needs.

    In all URLs, ``${NAME}`` stands for a secret.
    """

    python: str
    packages: list[LockedPackage]
    inherited: dict[str, str] = field(default_factory=dict)
    sources: list[str] = field(default_factory=list)
    sources_sha256: str = ""
    indexes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @classmethod
    def parse(cls, text: str) -> PackageLock:
        """Parse a ``pylock.toml`` that KeepStep wrote. Raises ValueError."""
        try:
            whole = tomllib.loads(text)
            return cls(packages=whole.get("packages", []), **whole["tool"]["keepstep"])
        except (KeyError, TypeError) as error:
            raise ValueError("KeepStep did not write it") from error

    @property
    def versions(self) -> dict[str, str]:
        """The versions of its own and the inherited packages. A folder has an empty one."""
        return self.inherited | {
            package["name"]: package.get("version", "") for package in self.packages
        }

    @property
    def text(self) -> str:
        """The lock as the text of a ``pylock.toml``."""
        keepstep_table = {name: value for name, value in vars(self).items() if name != "packages"}
        return tomli_w.dumps(
            {
                "lock-version": "1.0",
                "created-by": "keepstep",
                "packages": self.packages,
                "tool": {"keepstep": keepstep_table},
            }
        )


def parse_uv_lock(text: str, python: str, available: Mapping[str, str], code: str) -> PackageLock:
    """Convert the ``pylock.toml`` that uv wrote, and split off the packages that we can inherit.

    ``available``: the versions of the installed packages.
    ``code``: the folder in which uv ran. Paths inside it become relative.
    """
    packages = []
    inherited = {}
    for package in tomllib.loads(text).get("packages", []):
        # We inherit a package only if it comes from an index. One from a URL, a folder or the job's
        # code may differ from the installed one, even if their versions are equal.
        has_own_source = bool(package.keys() & {"archive", "directory", "vcs"})
        for file in _list_files(package):
            location = unquote(file.get("url", "")).removeprefix("file://") or file.get("path", "")
            if f"{location}/".startswith(f"{code}/"):
                file.pop("url", None)
                file["path"] = posixpath.relpath(location, code)
                has_own_source = True
        if not has_own_source and available.get(package["name"]) == package["version"]:
            inherited[package["name"]] = package["version"]
        else:
            packages.append(package)
    return PackageLock(python, packages, inherited)


def _list_files(package: LockedPackage) -> Iterator[dict[str, Any]]:
    """Yield the tables of a package's wheels, and of its other sources."""
    yield from package.get("wheels", ())
    yield from (
        package[kind] for kind in ("sdist", "archive", "directory", "vcs") if kind in package
    )


def keep_allowed_files(job_lock: PackageLock, hashes: Mapping[str, set[str]]) -> str | None:
    """Remove from the lock each wheel or sdist whose SHA-256 the user has not allowed.

    ``hashes``: the allowed ones by package name. Packages without an entry keep all their files. If
    a package would have no file left, stop and return its name. Otherwise return None.
    """
    for package in job_lock.packages:
        has_no_files = package.keys() & {"directory", "vcs"}
        if package["name"] not in hashes or has_no_files:
            continue
        allowed = [
            file
            for file in _list_files(package)
            if file.get("hashes", {}).get("sha256") in hashes[package["name"]]
        ]
        if not allowed:
            return str(package["name"])
        if "wheels" in package:
            package["wheels"] = [file for file in package["wheels"] if file in allowed]
        if package.get("sdist") not in allowed:
            package.pop("sdist", None)
    return None


def without_secrets(job_lock: PackageLock, secrets: Mapping[str, str]) -> PackageLock:
    """Return the lock with ``${NAME}`` in place of each secret in a URL."""

    def hide(url: str) -> str:
        # The longest go first, because one secret may contain another.
        for name in sorted(secrets, key=lambda name: -len(secrets[name])):
            value = secrets[name]
            # A shorter value may be in the URL by chance.
            if len(value) >= SHORTEST_SECRET:
                for spelling in (value, quote(value, safe="")):
                    url = url.replace(spelling, f"${{{name}}}")
        return url

    return _change_urls(job_lock, hide)


def with_secrets(job_lock: PackageLock, secrets: Mapping[str, str]) -> PackageLock:
    """Undo ``without_secrets``. Never store the result."""

    def look_up(placeholder: re.Match[str]) -> str:
        return secrets.get(placeholder.group(1), placeholder.group())  # an unknown name stays

    return _change_urls(job_lock, lambda url: re.sub(r"\$\{(\w+)\}", look_up, url))


def _change_urls(job_lock: PackageLock, change: Callable[[str], str]) -> PackageLock:
    """Return a copy of the lock in which ``change`` has rewritten every URL."""
    packages = copy.deepcopy(job_lock.packages)
    for package in packages:
        if "index" in package:
            package["index"] = change(package["index"])
        for file in _list_files(package):
            if "url" in file:
                file["url"] = change(file["url"])
    return replace(job_lock, packages=packages, indexes=[*map(change, job_lock.indexes)])


def list_external_packages(job_lock: PackageLock) -> list[str]:
    """Return the packages that are built from a folder outside of the job's code.

    No hash tells whether it has changed.
    """
    return [
        package["name"]
        for package in job_lock.packages
        if package.get("directory", {}).get("path", "").startswith(("/", ".."))
    ]


def list_source_paths(packages: Sequence[LockedPackage], setup: Sequence[str]) -> list[str]:
    """Return the paths in the job's code that the environment may be made from.

    These are the paths that the packages name, and all words of the job's ``setup`` command that
    could be a path. Absolute paths and those that begin with ".." lie outside the job's code.
    """
    words = [
        file["path"] for package in packages for file in _list_files(package) if "path" in file
    ]
    # An argument may be a path itself, or a line of shell code that names some.
    for argument in setup:
        try:
            words += [argument, *shlex.shlex(argument, posix=True, punctuation_chars=True)]
        except ValueError:  # an open quote
            words += [argument, *argument.split()]
    paths = {posixpath.normpath(word) for word in words if word}
    return sorted(path for path in paths if not path.startswith(("/", "..")))


def format_preferences(versions: Mapping[str, str], earlier: PackageLock | None) -> str:
    """Return a lock with the versions that we prefer. Those of ``earlier`` win over ``versions``.

    If uv finds it in its output file, it keeps these versions where it can.
    """
    versions = {**versions, **(earlier.inherited if earlier else {})}
    packages = {name: {"name": name, "version": version} for name, version in versions.items()}
    packages |= {package["name"]: package for package in (earlier.packages if earlier else ())}
    return tomli_w.dumps(
        {"lock-version": "1.0", "created-by": "keepstep", "packages": list(packages.values())}
    )


def find_leftovers(
    name: str, job_lock: PackageLock, installed: Mapping[str, Distribution]
) -> set[str]:
    """Return the inherited packages that the installed ``name`` requires, but the lock lacks.

    They stay importable when the job replaces ``name`` with its own version.
    """
    if name not in installed:
        return set()
    required = {
        requirement.name
        for requirement in _parse_requirements(installed[name])
        if _is_required(requirement)
    }
    return (required & installed.keys()) - job_lock.versions.keys()


def fit_leftovers(
    replacements: Iterable[Distribution], leftovers: Mapping[str, Distribution]
) -> list[str]:
    """Return a requirement for each leftover whose version the extras of a replacement rule out.

    Libraries use an optional package whenever they find it, even if the job has not asked for that
    extra.
    """
    extra_requirements = []
    for package in replacements:
        for name, leftover in leftovers.items():
            # The lock has all that the replacement always needs, so it can require a leftover only
            # optionally. Several extras may do so, each with its own bounds. The leftover may stay
            # if it fits any of them. Otherwise we ask for the first.
            bounds = [
                requirement.specifier
                for requirement in _parse_requirements(package)
                if requirement.name == name
            ]
            if bounds and not any(
                bound.contains(leftover.version, prereleases=True) for bound in bounds
            ):
                extra_requirements.append(f"{name}{bounds[0]}")
    return extra_requirements


def describe_broken(job_lock: PackageLock, installed: Mapping[str, Distribution]) -> list[str]:
    """Return a warning for each inherited package that needs another version of one of the job's.

    The packages that the job has replaced do not count.
    """
    versions = {package["name"]: package.get("version") for package in job_lock.packages}
    warnings = []
    # Skip KeepStep's own packages: the resolver excludes them, so the warning's advice would not
    # work for them.
    for name in sorted(installed.keys() - versions.keys() - {"keepstep", "keepstep-server"}):
        for requirement in filter(_is_required, _parse_requirements(installed[name])):
            version = versions.get(requirement.name)
            if version and not requirement.specifier.contains(version, prereleases=True):
                warnings.append(
                    f"The inherited {name} needs {requirement.name}{requirement.specifier}, "
                    f"but the job has {version}. "
                    f"If anything imports {name}, add it to runtime.packages"
                )
    return warnings


def describe_held_back(
    job_lock: PackageLock, unconstrained: PackageLock, asked: Collection[str]
) -> list[str]:
    """Return a warning for each package of ``asked`` that the installed frameworks hold back.

    ``unconstrained`` is the lock that the job would get if it could replace them.
    """
    warnings = []
    for name in sorted(asked):
        version = job_lock.versions.get(name)
        newest = unconstrained.versions.get(name)
        if version and newest and Version(version) < Version(newest):
            warnings.append(
                f"The job has {name} {version}, because {newest} does not fit the installed "
                f"frameworks. To replace those instead, ask for {name}>={newest}"
            )
    return warnings


def _parse_requirements(package: Distribution) -> Iterator[Requirement]:
    for text in package.requires or ():
        with contextlib.suppress(InvalidRequirement):
            needed = Requirement(text)
            needed.name = canonicalize_name(needed.name)
            yield needed


def _is_required(requirement: Requirement) -> bool:
    """Return whether a requirement applies on this machine without any extra."""
    return requirement.marker is None or requirement.marker.evaluate({"extra": ""})
