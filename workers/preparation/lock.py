"""The lock of a job: the exact packages of its environment, as a ``pylock.toml`` (PEP 751). PURE.

Paths in it are relative to the job's code. The table ``tool.keepstep`` has what the standard lacks.
"""

from __future__ import annotations

import copy
import posixpath
import re
import shlex
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import quote, unquote

import tomli_w

NAME = "pylock.toml"
SHORTEST_SECRET = 8  # characters; a shorter value may be in a URL by chance
LockedPackage = dict[str, Any]


@dataclass(frozen=True)
class PackageLock:
    """The exact packages of a job's environment.

    ``python``: such as "3.12".
    ``inherited``: versions of the packages that the interpreter must already have, by name.

    ``sources``: the paths of the job's code that the environment is made from. ``sources_sha256``:
    of their content.
    ``indexes``: URLs whose logins the installation needs. In all URLs, ``${NAME}`` stands for a
    secret.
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
        ours = {name: value for name, value in vars(self).items() if name != "packages"}
        return tomli_w.dumps(
            {
                "lock-version": "1.0",
                "created-by": "keepstep",
                "packages": self.packages,
                "tool": {"keepstep": ours},
            }
        )


def parse_uv_lock(text: str, python: str, available: Mapping[str, str], code: str) -> PackageLock:
    """Convert uv's result.

    ``available``: versions of the packages that can be inherited. ``code``: the folder in which uv
    ran.
    """
    packages = []
    inherited = {}
    for package in tomllib.loads(text).get("packages", []):
        is_own = bool(package.keys() & {"archive", "directory", "vcs"})
        for file in _files(package):
            place = unquote(file.get("url", "")).removeprefix("file://") or file.get("path", "")
            if f"{place}/".startswith(f"{code}/"):
                file.pop("url", None)
                file["path"] = posixpath.relpath(place, code)
                is_own = True
        if not is_own and available.get(package["name"]) == package["version"]:
            inherited[package["name"]] = package["version"]
        else:
            packages.append(package)
    return PackageLock(python, packages, inherited)


def _files(package: LockedPackage) -> Iterator[dict[str, Any]]:
    yield from package.get("wheels", ())
    yield from (
        package[kind] for kind in ("sdist", "archive", "directory", "vcs") if kind in package
    )


def keep_allowed_files(found: PackageLock, hashes: Mapping[str, set[str]]) -> str | None:
    """Remove the files that lack one of their package's ``hashes``.

    Return the name of a package that has no file left, if any.
    """
    for package in (
        package
        for package in found.packages
        if package["name"] in hashes and not package.keys() & {"directory", "vcs"}
    ):
        allowed = [
            file
            for file in _files(package)
            if file.get("hashes", {}).get("sha256") in hashes[package["name"]]
        ]
        if not allowed:
            return str(package["name"])
        if "wheels" in package:
            package["wheels"] = [file for file in package["wheels"] if file in allowed]
        if package.get("sdist") not in allowed:
            package.pop("sdist", None)
    return None


def without_secrets(found: PackageLock, secrets: Mapping[str, str]) -> PackageLock:
    """Return the lock with ``${NAME}`` in place of each secret in a URL."""

    def hide(url: str) -> str:
        for name, value in sorted(secrets.items(), key=lambda item: -len(item[1])):
            for spelled in (value, quote(value, safe="")) if len(value) >= SHORTEST_SECRET else ():
                url = url.replace(spelled, f"${{{name}}}")
        return url

    return _with_urls(found, hide)


def with_secrets(found: PackageLock, secrets: Mapping[str, str]) -> PackageLock:
    """Undo ``without_secrets``. Never store the result."""
    return _with_urls(
        found, lambda url: re.sub(r"\$\{(\w+)\}", lambda name: secrets.get(name[1], name[0]), url)
    )


def _with_urls(found: PackageLock, change: Callable[[str], str]) -> PackageLock:
    packages = copy.deepcopy(found.packages)
    for package in packages:
        for table, key in ((package, "index"), *((file, "url") for file in _files(package))):
            if key in table:
                table[key] = change(table[key])
    return replace(found, packages=packages, indexes=[*map(change, found.indexes)])


def list_external_packages(found: PackageLock) -> list[str]:
    """Return the packages that are built from a folder outside of the job's code.

    No hash tells whether it has changed.
    """
    return [
        package["name"]
        for package in found.packages
        if package.get("directory", {}).get("path", "").startswith(("/", ".."))
    ]


def list_source_paths(packages: Sequence[LockedPackage], setup: Sequence[str]) -> list[str]:
    """Return the paths in the job's code that the packages name, and all words of ``setup`` that
    may be such paths.
    """
    words = [file["path"] for package in packages for file in _files(package) if "path" in file]
    for argument in setup:
        try:
            words += [argument, *shlex.shlex(argument, posix=True, punctuation_chars=True)]
        except ValueError:  # an open quote
            words += [argument, *argument.split()]
    paths = {posixpath.normpath(word) for word in words if word}
    return sorted(path for path in paths if not path.startswith(("/", "..")))


def format_preferences(versions: Mapping[str, str], earlier: PackageLock | None) -> str:
    """Return a lock for uv to find as its output.

    It keeps these versions where it can, first those of ``earlier``.
    """
    versions = {**versions, **(earlier.inherited if earlier else {})}
    packages = {name: {"name": name, "version": version} for name, version in versions.items()}
    packages |= {package["name"]: package for package in (earlier.packages if earlier else ())}
    return tomli_w.dumps(
        {"lock-version": "1.0", "created-by": "keepstep", "packages": list(packages.values())}
    )
