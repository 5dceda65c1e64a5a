"""Finds where a job's packages do not fit the inherited ones.

A resolver misses that, because it sees only what the job requires. PURE.

``installed`` always has the packages of the inherited environment, by canonical name. A
*replacement* is the job's own version of such a package. The dependencies of the inherited version
stay importable, and are *leftovers*.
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
