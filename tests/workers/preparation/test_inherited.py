"""A runtime keeps the frameworks of the environment that it builds on, and can build source packages there."""

import io
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import closing
from ctypes.util import find_library
from pathlib import Path

import pytest
from uv import find_uv_bin

from tests.workers.preparation.index import Index, serving_index, wheel
from tests.workers.preparation.nodes import Node, job, version

pytestmark = pytest.mark.slow
BACKEND = """
import os, shutil, subprocess, compiler
def build_wheel(folder, *_, **__):
    subprocess.run(["show-compiler"], check=True)
    return os.path.basename(shutil.copy("parser-1.0-py3-none-any.whl", folder))
"""


@pytest.fixture
def index() -> Iterator[Index]:
    with serving_index() as serving:
        for name in ("numpy", "xxhash", "torch", "tensorflow", "jax", "transformers", "lightning"):
            serving.publish(name, "99.0")
        yield serving


@pytest.fixture
def node(tmp_path: Path, index: Index) -> Iterator[Node]:
    with closing(Node(tmp_path / "node", PIP_INDEX_URL=index.url)) as new:
        yield new


@pytest.fixture
def venv(tmp_path: Path) -> str:
    """Has version 1.0 of several frameworks: torch without a dependency, TensorFlow under another name, and JAX without metadata."""
    subprocess.run([find_uv_bin(), "venv", "-qn", "-p", sys.executable, tmp_path / "theirs"], check=True)
    site = next(tmp_path.glob("theirs/lib/*/site-packages"))
    names = {"tensorflow": "vendor_flow", "jax": None}
    for module in ("torch", "tensorflow", "jax", "transformers", "pytorch_lightning"):
        (site / module).mkdir()
        (site / module / "__init__.py").write_text("VERSION = '1.0'")
        if name := names.get(module, module):
            needs = "Requires-Dist: cuda-libraries\n" if module == "torch" else ""
            (info := site / f"{name}-1.0.dist-info").mkdir()
            (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n{needs}")
            (info / "RECORD").write_text(f"{module}/__init__.py,,\n")
    return str(tmp_path / "theirs")


def test_packages_are_chosen_to_fit_what_is_importable(node: Node, index: Index, venv: str, tmp_path: Path) -> None:
    index.publish("addon", "1.0", ["torch", "tensorflow", "jax"])
    index.publish("addon", "2.0", ["torch>1"])
    index.publish("addon", "3.0", ["tensorflow>1"])
    runtime = node.prepare(job(tmp_path, changes={"framework": "lightning"}, venv=venv, packages=("addon",)))
    installed = {info.stem for info in Path(runtime.env["VIRTUAL_ENV"]).glob("lib/*/site-packages/*-info")}
    assert installed == {"addon-1.0", "numpy-99.0", "xxhash-99.0"}
    assert node.preparations[-1].package_conflicts.startswith("The job has addon 1.0, because 3.0 does not fit")
    node.prepare(job(tmp_path, venv=venv, packages=("addon<2",)))
    assert not node.preparations[-1].package_conflicts


@pytest.mark.skipif(not find_library("xxhash"), reason="the system has no libxxhash")
def test_an_offline_job_needs_no_package_xxhash(node: Node, venv: str, index: Index, tmp_path: Path) -> None:
    subprocess.run([find_uv_bin(), "pip", "install", "-qn", "-p", venv, "--default-index", index.url, "numpy"], check=True)
    runtime = node.prepare(job(tmp_path, changes={"env": {"UV_OFFLINE": "1"}}, venv=venv))
    assert list(Path(runtime.env["VIRTUAL_ENV"]).glob("lib/*/site-packages/*-info")) == []


def test_an_environment_may_have_only_the_name_python3(node: Node, venv: str, tmp_path: Path) -> None:
    Path(venv, "bin/python").replace(Path(venv, "bin/python3"))
    assert version(node.prepare(job(tmp_path, venv=venv)), "torch") == "1.0"


def test_a_pin_replaces_only_its_own_framework_and_is_reported(node: Node, index: Index, venv: str, tmp_path: Path) -> None:
    index.publish("addon", "1.0", ["torch"])
    index.publish("addon", "2.0", ["torch>1"])
    runtime = node.prepare(job(tmp_path, venv=venv, packages=("addon", "transformers>1")))
    assert (version(runtime, "torch"), version(runtime, "transformers")) == ("1.0", "99.0")
    assert "need transformers 99.0, so it does not use the installed transformers 1.0." in node.preparations[-1].package_conflicts


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("bound", "expected", "warning"), [("<2", "1.0", ""), ("<3", "2.0", ""), ("<1", "2.0", "may fail without codec<1")]
)
def test_an_older_package_gets_a_fitting_version_of_what_only_the_inherited_one_requires(
    node: Node, index: Index, venv: str, tmp_path: Path, bound: str, expected: str, warning: str
) -> None:
    index.publish("codec", "1.0")
    index.publish("codec", "2.0")
    index.publish("reader", "1.0", [f"codec{bound}; extra == 'fast'"])
    index.publish("reader", "2.0", ["codec>=2"])
    subprocess.run([find_uv_bin(), "pip", "install", "-qn", "-p", venv, "--default-index", index.url, "reader"], check=True)
    assert version(node.prepare(job(tmp_path, venv=venv, packages=("reader==1.0",))), "codec") == expected
    reported = node.preparations[-1].package_conflicts
    assert warning in reported if warning else not reported


def test_a_source_package_builds_with_a_tool_that_is_also_inherited(node: Node, index: Index, venv: str, tmp_path: Path) -> None:
    index.publish("compiler", "1.0")
    subprocess.run([find_uv_bin(), "pip", "install", "-qn", "-p", venv, "--default-index", index.url, "compiler"], check=True)
    project = b'[build-system]\nrequires = ["compiler"]\nbuild-backend = "backend"\nbackend-path = ["."]'
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, data in (("pyproject.toml", project), ("backend.py", BACKEND.encode()), wheel("parser", "1.0")):
            member = tarfile.TarInfo(f"parser-1.0/{name}")
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
    index.files["parser-1.0.tar.gz"] = packed.getvalue()
    assert version(node.prepare(job(tmp_path, venv=venv, packages=("parser",))), "parser") == "1.0"
