"""Chooses the versions of a job's packages, once per job. The first lock in the job's folder counts for all nodes and attempts."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import tempfile
import time
import tomllib
from dataclasses import replace
from importlib.metadata import Distribution
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.frameworks.versions import TESTED
from workers.checkpoint.storage import open_folder, read_small
from workers.contract.group_spec import RuntimeSpec
from workers.preparation import bundle, lock
from workers.preparation.context import Preparation, UnusableJob
from workers.preparation.interpreter import Interpreter, find_interpreter, write_stand_ins
from workers.preparation.lock import Lock
from workers.preparation.uv import Uv

LARGEST_LOCK = 32 << 20
FIRST_NODE_S = 120.0  # the others wait this long for its lock, so that a thousand nodes do not ask the index at once
POLL_S, LONGEST_POLL_S = 0.01, 2.0
REUSE_S = 600.0  # equal jobs share a resolution for at most this long
OF_KEEPSTEP = ("numpy>=1.23", "xxhash>=3")  # what a rank imports; it gets the node's own KeepStep
_PYPI = "https://pypi.org/simple"


def lock_of_job(preparation: Preparation, uv: Uv, runtime: RuntimeSpec, is_first: bool) -> tuple[Lock, Interpreter]:
    """Return the job's lock and this node's interpreter for it. ``is_first``: of the nodes. Raises CannotPrepare, errors of storage."""
    url, interpreter = preparation.spec.storage_url, None
    if (found := _stored(url) or (None if is_first else _wait_for_lock(preparation))) is None:
        interpreter = find_interpreter(preparation, uv, runtime.python)
        open_folder(url).create(lock.NAME, _recent_or_new(preparation, uv, runtime, interpreter).text.encode())
        found = _stored(url)
        assert found is not None
    if interpreter is None or interpreter.minor != found.python:
        interpreter = find_interpreter(preparation, uv, runtime.python or found.python)
    return found, interpreter


def _stored(storage_url: str) -> Lock | None:
    try:
        return Lock.parse(read_small(open_folder(storage_url), lock.NAME, LARGEST_LOCK).decode())
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise UnusableJob(f"cannot read {storage_url}/{lock.NAME}: {error}; delete it to choose the versions again") from error


def _wait_for_lock(preparation: Preparation) -> Lock | None:
    began = time.monotonic()
    while (found := _stored(preparation.spec.storage_url)) is None and (waited := time.monotonic() - began) < FIRST_NODE_S:
        preparation.check()
        time.sleep(min(POLL_S + waited / 20, LONGEST_POLL_S))
    return found


def _recent_or_new(preparation: Preparation, uv: Uv, runtime: RuntimeSpec, interpreter: Interpreter) -> Lock:
    spec = preparation.spec
    earlier = None if spec.parent_url is None else _stored(spec.parent_url)
    if spec.parent_url is not None and earlier is None:
        preparation.log("the job that this one retries has no lock, so the versions are chosen again")
    asked = (runtime, spec.framework, spec.bundle_url if runtime.reads_code else None, sorted(uv.variables.items()), earlier)
    given = (interpreter, interpreter.listing() if runtime.inherits else None, time.time() // REUSE_S)

    def make(folder: Path) -> None:
        preparation.begin("choosing the versions of its packages")
        with tempfile.TemporaryDirectory(dir=preparation.tmp) as scratch:
            (folder / lock.NAME).write_text(_resolve(preparation, uv, runtime, interpreter, earlier, Path(scratch).resolve()).text)

    name = f"lock-{hashlib.sha256(repr((asked, given)).encode()).hexdigest()[:32]}"
    with contextlib.closing(preparation.entry(name, "the versions of its packages", make)) as entry:
        return Lock.parse((entry.path / lock.NAME).read_text())


def _resolve(preparation: Preparation, uv: Uv, runtime: RuntimeSpec, interpreter: Interpreter, earlier: Lock | None, scratch: Path) -> Lock:
    spec, code = preparation.spec, scratch / "code"
    code.mkdir()
    bundle.unpack(spec.bundle_url if runtime.reads_code else None, code)
    lines = [*runtime.packages, *_of_requirements(runtime, code), *_of_project(uv, runtime, interpreter, code)]
    named = "\n".join([*lines, (code / runtime.requirements).read_text(errors="replace") if runtime.requirements else ""])
    if (module := FRAMEWORKS[spec.framework].module) is not None and not re.search(rf"(?m)^\s*{module}(-cpu|-rocm)?\b(?!-)", named):
        lines.append(module)
    installed = interpreter.packages() if runtime.inherits else {}
    available = {name: str(Version(package.version)) for name, package in installed.items()}
    tested = {name.replace("_", "-"): f"{version}.0" for name, version in TESTED.items()}
    write_stand_ins(installed, scratch / "installed")
    (scratch / "excluded.txt").write_text("keepstep\nkeepstep-server\n")
    (code / ".keepstep.in").write_text("\n".join([*lines, *OF_KEEPSTEP]))
    (code / lock.NAME).write_text(lock.preferences(tested | available, earlier))
    places = ",".join(filter(None, (str(scratch / "installed"), uv.variables.get("UV_FIND_LINKS"))))
    options = ("--quiet", "--python", interpreter.path, "--excludes", scratch / "excluded.txt", "--output-file", lock.NAME)
    uv.run("pip", "compile", ".keepstep.in", *options, cwd=code, what="runtime: cannot choose the packages", env={"UV_FIND_LINKS": places})
    found = lock.from_uv((code / lock.NAME).read_text(), interpreter.minor, available, str(code))
    for text in _broken_by(found, installed):
        preparation.log(text)
    sources = [path for path in lock.sources(found.packages, runtime.setup) if os.path.exists(code / path)]
    return replace(found, sources=sources, sources_sha256=bundle.digest(spec.bundle_url, sources))


def _of_requirements(runtime: RuntimeSpec, code: Path) -> list[str]:
    if runtime.requirements is None:
        return []
    if not (code / runtime.requirements).is_file():
        raise UnusableJob(f"runtime.requirements: {runtime.requirements} is not among the uploaded files; give a path below working_dir")
    return [f'-r "{runtime.requirements}"' if " " in runtime.requirements else f"-r {runtime.requirements}"]


def _of_project(uv: Uv, runtime: RuntimeSpec, interpreter: Interpreter, code: Path) -> list[str]:
    """Return the project's lock as requirements. They go through the node's indexes, which may be mirrors of the ones in uv.lock."""
    if runtime.project is None:
        return []
    project = code / runtime.project
    for name in ("pyproject.toml", "uv.lock"):
        if not (project / name).is_file():
            raise UnusableJob(f"runtime.project: {runtime.project}/{name} is not among the uploaded files; run `uv lock`, and upload both")
    options = ("--frozen", "--no-dev", "--no-hashes", "--no-header", "--no-annotate", "--output-file", code / ".keepstep.txt")
    uv.run("export", "--quiet", *options, cwd=project, what="runtime.project: cannot read the project")
    locked = tomllib.loads((project / "uv.lock").read_text())
    if ".".join(map(str, interpreter.version)) not in SpecifierSet(needed := locked.get("requires-python", "")):
        raise UnusableJob(f"runtime.python: the project needs Python {needed}, not {interpreter.minor}; set runtime.python")
    indexes = {package["source"].get("registry", _PYPI) for package in locked.get("package", ())} - {_PYPI}
    lines = [f"--extra-index-url {url}" if "://" in url else f"--find-links {project / url}" for url in sorted(indexes)]
    if indexes:  # all versions are pinned, and the first index that has a package may lack its version
        uv.variables.setdefault("UV_INDEX_STRATEGY", "unsafe-first-match")
    return lines + [re.sub(r"^(-e )?\.", rf"\1./{runtime.project}/.", line) for line in (code / ".keepstep.txt").read_text().splitlines()]


def _broken_by(found: Lock, installed: dict[str, Distribution]) -> list[str]:
    """Return a warning for each inherited package that the job did not ask for, and that needs another version of one of the job's."""
    versions = {package["name"]: package.get("version") for package in found.packages}
    warnings = []
    for name in sorted(installed.keys() - versions.keys() - {"keepstep", "keepstep-server"}):
        for text in installed[name].requires or ():
            with contextlib.suppress(InvalidRequirement):
                needed = Requirement(text)
                version = versions.get(canonicalize_name(needed.name))
                if version and (not needed.marker or needed.marker.evaluate({"extra": ""})) and version not in needed.specifier:
                    warnings.append(f"warning: the inherited {name} needs {text}, not {version}. If you use {name}, add it to the runtime")
    return warnings
