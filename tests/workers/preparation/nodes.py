"""Nodes that prepare jobs, without agents."""

import itertools
import os
import subprocess
import zipfile
from pathlib import Path
from typing import Any

from tests.workers.make import spec
from workers.contract.group_spec import GroupSpec, RuntimeSpec
from workers.preparation.cache import NodeCache
from workers.preparation.context import PreparationContext
from workers.preparation.node import prepare_node
from workers.preparation.runtime import PreparedRuntime

_NUMBERS = itertools.count()


def job(folder: Path, files: dict[str, str | bytes] | None = None, changes: dict[str, Any] | None = None, **runtime: Any) -> GroupSpec:
    """A new job with this code and this runtime. ``changes``: other fields of its spec."""
    number, bundle = next(_NUMBERS), None
    if files is not None:
        with zipfile.ZipFile(bundle := str(folder / f"{number}.zip"), "w") as archive:
            for name, content in files.items():
                archive.writestr(name, content)
    fields = {"framework": "plain", "storage_url": str(folder / f"job-{number}"), "bundle_url": bundle}
    return spec(runtime=RuntimeSpec(**runtime) if runtime else None, **fields | (changes or {}))


class Node:
    """``env``: its variables. ``done``: the long work of all its preparations."""

    def __init__(self, folder: Path, **env: str) -> None:
        (folder / "tmp").mkdir(parents=True, exist_ok=True)
        self.folder, self.cache = folder, NodeCache(folder / "cache", 1 << 40)
        self.env = {"PATH": os.environ["PATH"], "HOME": str(folder), "PIP_CONFIG_FILE": os.devnull, "UV_HTTP_RETRIES": "0", **env}
        self.preparations: list[PreparationContext] = []
        self.work = folder / "work"
        self.done: list[str] = []

    def preparation(self, given: GroupSpec, **secrets: str) -> PreparationContext:
        new: PreparationContext = PreparationContext(
            given, "n0", self.folder / "tmp", self.env, secrets, lambda: self.done.append(new.activity)
        )
        new.cache, new.work = self.cache, self.work
        self.preparations.append(new)
        return new

    def prepare(self, given: GroupSpec, is_first: bool = True, **secrets: str) -> PreparedRuntime:
        return prepare_node(self.preparation(given, **secrets), is_first)

    @property
    def builds(self) -> int:
        return sum(doing.startswith("installing") for doing in self.done)

    def close(self) -> None:
        for preparation in self.preparations:
            preparation.close()


def output(runtime: PreparedRuntime, *command: str) -> str:
    return subprocess.run(
        command, env={"PATH": os.defpath, **runtime.env}, cwd="/", capture_output=True, text=True, check=True
    ).stdout.strip()


def version(runtime: PreparedRuntime, module: str) -> str:
    return output(runtime, runtime.python, "-c", f"import {module}; print({module}.VERSION)")
