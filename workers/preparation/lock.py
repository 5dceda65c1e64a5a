"""The lock of a job: the exact packages of its environment, as a ``pylock.toml`` (PEP 751). PURE.

Paths in it are relative to the job's code. The table ``tool.keepstep`` has what the standard lacks.
"""

from __future__ import annotations

import posixpath
import shlex
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

import tomli_w

NAME = "pylock.toml"
Package = dict[str, Any]


@dataclass(frozen=True)
class Lock:
    """``python``: such as "3.12". ``inherited``: versions of the packages that the interpreter must already have, by name.

    ``sources``: the paths of the job's code that the environment is made from. ``sources_sha256``: of their content."""

    python: str
    packages: list[Package]
    inherited: dict[str, str] = field(default_factory=dict)
    sources: list[str] = field(default_factory=list)
    sources_sha256: str = ""

    @classmethod
    def parse(cls, text: str) -> Lock:
        """Raises ValueError."""
        try:
            whole = tomllib.loads(text)
            return cls(packages=whole.get("packages", []), **whole["tool"]["keepstep"])
        except (KeyError, TypeError) as error:
            raise ValueError("KeepStep did not write it") from error

    @property
    def text(self) -> str:
        ours = {name: value for name, value in vars(self).items() if name != "packages"}
        return tomli_w.dumps({"lock-version": "1.0", "created-by": "keepstep", "packages": self.packages, "tool": {"keepstep": ours}})


def from_uv(text: str, python: str, available: Mapping[str, str], code: str) -> Lock:
    """Convert uv's result. ``available``: versions of the packages that can be inherited. ``code``: the folder in which uv ran."""
    packages, inherited = [], {}
    for package in tomllib.loads(text).get("packages", []):
        named_by_url = package.keys() & {"archive", "directory", "vcs"}
        if not named_by_url and available.get(package["name"]) == package["version"]:
            inherited[package["name"]] = package["version"]
            continue
        for file in _files(package):
            place = unquote(file.get("url", "")).removeprefix("file://") or file.get("path", "")
            if f"{place}/".startswith(f"{code}/"):
                file.pop("url", None)
                file["path"] = posixpath.relpath(place, code)
        packages.append(package)
    return Lock(python, packages, inherited)


def _files(package: Package) -> Iterator[dict[str, Any]]:
    yield from package.get("wheels", ())
    yield from (package[kind] for kind in ("sdist", "archive", "directory") if kind in package)


def sources(packages: Sequence[Package], setup: Sequence[str]) -> list[str]:
    """Return the paths in the job's code that the packages name, and all words of ``setup`` that may be such paths."""
    words = [file["path"] for package in packages for file in _files(package) if "path" in file]
    for argument in setup:
        try:
            words += [argument, *shlex.shlex(argument, posix=True, punctuation_chars=True)]
        except ValueError:  # an open quote
            words += [argument, *argument.split()]
    paths = {posixpath.normpath(word) for word in words if word}
    return sorted(path for path in paths if not path.startswith(("/", "..")))


def preferences(versions: Mapping[str, str], earlier: Lock | None) -> str:
    """Return a lock for uv to find as its output. It keeps these versions where it can, first those of ``earlier``."""
    versions = {**versions, **(earlier.inherited if earlier else {})}
    packages = {name: {"name": name, "version": version} for name, version in versions.items()}
    packages |= {package["name"]: package for package in (earlier.packages if earlier else ())}
    return tomli_w.dumps({"lock-version": "1.0", "created-by": "keepstep", "packages": list(packages.values())})
