"""The cache of torch.compile follows a job to a new node."""

import asyncio
import json
import zipfile
from dataclasses import replace
from pathlib import Path

import pytest

from tests.keepstep.snapshot.object_store import s3_url  # noqa: F401
from tests.workers.local_agents import led, local_spec
from workers.agent import compiled_kernels

CACHE_FOLDER = "torchinductor_x"
WRITES_CACHE_FILES = f"""
import os, pathlib, time
cache = pathlib.Path(os.environ["TMPDIR"], "{CACHE_FOLDER}")
cache.mkdir(exist_ok=True)
if os.environ["KEEPSTEP_ATTEMPT"] + os.environ["KEEPSTEP_GENERATION"] == "10":
    (cache / "whole.so").write_text("code")
    while not os.path.exists("go"):
        time.sleep(0.01)
    linker = open(cache / "torn.so", "w")
time.sleep(600)
"""
COMPILES = """
import json, time, torch
from torch._dynamo.utils import counters
from torch._inductor.cpp_builder import CppBuilder
built, build = [], CppBuilder.build
CppBuilder.build = lambda self: (built.append(self.get_target_file_path()), build(self))[1]
total = torch.compile(lambda x: (x * 2 + 1).sum())(torch.ones(8)).item()
print(json.dumps([total, counters["inductor"]["fxgraph_cache_hit"], sum(path.endswith(".main.so") for path in built)]))
time.sleep(600)
"""


@pytest.fixture(autouse=True)
def _scan_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiled_kernels, "SCAN_S", 0.05)
    monkeypatch.setattr(compiled_kernels, "PAUSE_FACTOR", 1)


@pytest.mark.slow
async def test_complete_cache_files_reach_a_new_node_and_half_written_ones_are_removed(tmp_path: Path) -> None:
    first = local_spec(tmp_path)
    async with led(first, WRITES_CACHE_FILES) as group:
        cache = group.agents[0].context.tmp / CACHE_FOLDER
        await group.launch()
        await group.until((tmp_path / "kernels/0.zip").exists, checkpointing=False)
        (tmp_path / "work/go").touch()
        await group.until((cache / "torn.so").exists, checkpointing=False)
        await asyncio.sleep(0.5)  # several scans
        await group.launch()
        assert [file.name for file in cache.iterdir()] == ["whole.so"]
    async with led(replace(first, attempt=2), WRITES_CACHE_FILES) as group:
        await group.launch()
        assert {file.name: file.read_text() for file in (group.agents[0].context.tmp / CACHE_FOLDER).iterdir()} == {"whole.so": "code"}


async def test_a_damaged_archive_is_reported_and_not_used(tmp_path: Path) -> None:
    store_kernel_archive(tmp_path / "old", str(tmp_path), {"a.py": "a", "b.py": "b"})
    archive = tmp_path / "kernels/0.zip"
    with zipfile.ZipFile(archive) as opened:
        checksum = opened.infolist()[-1].CRC.to_bytes(4, "little")
    archive.write_bytes(archive.read_bytes().replace(checksum, bytes(4)))
    async with led(local_spec(tmp_path, attempt=2), WRITES_CACHE_FILES) as group:
        (agent,) = group.agents
        await group.launch()
        assert (agent.status().generation, compiled_kernels.scan_kernel_cache(agent.context.tmp)) == (0, {})
        assert "compiles them again: BadZipFile" in agent.status().notes[0][2]


def store_kernel_archive(tmp: Path, storage: str, files: dict[str, str]) -> str:
    for name, text in files.items():
        (tmp / CACHE_FOLDER / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp / CACHE_FOLDER / name).write_text(text)
    compiled_kernels.store_kernels(tmp, compiled_kernels.scan_kernel_cache(tmp), storage, 0, lambda: None)
    return storage


@pytest.mark.slow
def test_through_an_object_store_triton_finds_its_files_in_the_new_folder(tmp_path: Path, s3_url: str) -> None:  # noqa: F811
    old, new = tmp_path / "old", tmp_path / "new"
    assert compiled_kernels.find_kernel_archive(s3_url, 0) is None
    store_kernel_archive(
        old,
        s3_url,
        {"triton/k.cubin": "code", "triton/__grp__k.json": json.dumps({"child_paths": {"k": f"{old}/{CACHE_FOLDER}/triton/k.cubin"}})},
    )
    (new / CACHE_FOLDER).mkdir(parents=True)  # as after `import torch`
    compiled_kernels.fetch_kernels(new, s3_url, str(compiled_kernels.find_kernel_archive(s3_url, 3)))
    assert json.loads((new / CACHE_FOLDER / "triton/__grp__k.json").read_text()) == {
        "child_paths": {"k": f"{new}/{CACHE_FOLDER}/triton/k.cubin"}
    }
    assert (new / CACHE_FOLDER / "triton/k.cubin").read_text() == "code"


def test_code_for_another_cpu_stays_behind(tmp_path: Path) -> None:
    storage = store_kernel_archive(tmp_path / "old", str(tmp_path), {"k.cpp": "source", "k.so": "code"})
    with zipfile.ZipFile(tmp_path / "kernels/0.zip", "a") as archive:
        archive.comment = json.dumps(["/old", "another CPU"]).encode()
    compiled_kernels.fetch_kernels(tmp_path, storage, "0.zip")
    assert list(compiled_kernels.scan_kernel_cache(tmp_path)) == [f"{CACHE_FOLDER}/k.cpp"]


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
def test_a_node_that_never_compiled_hits_the_cache(tmp_path: Path) -> None:
    def stored() -> list[str]:
        return zipfile.ZipFile(tmp_path / "kernels/0.zip").namelist() if compiled_kernels.find_kernel_archive(str(tmp_path), 0) else []

    async def attempt(number: int) -> object:
        log = tmp_path / f"logs/a{number}/g0/rank-0.log"
        async with led(replace(first, attempt=number), COMPILES) as group:
            (agent,) = group.agents
            await group.until(lambda: agent.parts.launcher.ready, within=400, checkpointing=False)
            await group.launch()
            await group.until(lambda: log.exists() and log.read_text().endswith("]\n"), within=400, checkpointing=False)
            await group.until(
                lambda: set(filter(compiled_kernels.is_portable, compiled_kernels.scan_kernel_cache(agent.context.tmp))) <= set(stored()),
                checkpointing=False,
            )
            return json.loads(log.read_text().splitlines()[-1])

    first = local_spec(tmp_path, framework="pytorch", strategy="ddp")
    assert asyncio.run(attempt(1)) == [24, 0, 1]
    assert asyncio.run(attempt(2)) == [24, 1, 0]
