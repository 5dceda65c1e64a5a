"""Finds where a job's packages do not fit the inherited ones.

A resolver misses that, because it sees only what the job requires. PURE.

``installed`` always has the packages of the inherited environment, by canonical name.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from importlib.metadata import Distribution

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from workers.preparation.lock import PackageLock


def find_leftovers(
    name: str, found: PackageLock, installed: Mapping[str, Distribution]
) -> set[str]:
    """Return the inherited packages that the installed version of ``name`` requires, but none of
    the lock's packages.
    """
    if name not in installed:
        return set()
    required = {
        needed.name for needed in _parse_requirements(installed[name]) if _is_required(needed)
    }
    return (required & installed.keys()) - found.versions.keys()


def fit_leftovers(
    replacements: Iterable[Distribution], leftovers: Mapping[str, Distribution]
) -> list[str]:
    """Return a requirement for each leftover whose version the extras of a replacement rule out.

    Libraries use an optional package whenever they find it, even if the job has not asked for that
    extra.
    """
    lines = []
    for package in replacements:
        for name, leftover in leftovers.items():
            bounds = [
                needed.specifier for needed in _parse_requirements(package) if needed.name == name
            ]
            if bounds and not any(
                bound.contains(leftover.version, prereleases=True) for bound in bounds
            ):
                lines.append(f"{name}{bounds[0]}")
    return lines


def describe_broken(found: PackageLock, installed: Mapping[str, Distribution]) -> list[str]:
    """Return a warning for each inherited package that the job did not ask for, and that needs
    another version of one of the job's.
    """
    versions = {package["name"]: package.get("version") for package in found.packages}
    warnings = []
    for name in sorted(installed.keys() - versions.keys() - {"keepstep", "keepstep-server"}):
        for needed in filter(_is_required, _parse_requirements(installed[name])):
            version = versions.get(needed.name)
            if version and not needed.specifier.contains(version, prereleases=True):
                warnings.append(
                    f"The inherited {name} needs {needed.name}{needed.specifier}, "
                    f"but the job has {version}. "
                    f"If anything imports {name}, add it to runtime.packages"
                )
    return warnings


def describe_held_back(
    found: PackageLock, unconstrained: PackageLock, asked: Collection[str]
) -> list[str]:
    """Return a warning for each package of ``asked`` that would be newer if the job could replace
    the installed frameworks.
    """
    warnings = []
    for name in sorted(asked):
        version = found.versions.get(name)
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


def _is_required(needed: Requirement) -> bool:
    return needed.marker is None or needed.marker.evaluate({"extra": ""})
