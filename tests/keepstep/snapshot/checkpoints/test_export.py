"""Other libraries read an export, and find what the training script had."""

import json
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors import safe_open
from safetensors.torch import load_file
from torch import nn

import keepstep
from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.checkpoints import contents, export_formats, local_reader
from keepstep.snapshot.checkpoints.export_formats import VALUES
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.shards import ARRAY, SCATTERED, make_sharded_node
from keepstep.state.tree import StateError
from orchestrator.storage.checkpoints import stream_archive
from tests.keepstep.local_runs import store_checkpoint
from tests.keepstep.warm import WarmLauncher
from workers.checkpoint.damage import corrupt_byte

pytestmark = pytest.mark.filterwarnings("error:.*differ between the ranks", "ignore:torch.distributed is disabled")


def train_and_store(launcher: WarmLauncher, shm: Path, out: Path, how: str, ranks: int = 2, step: int = 3) -> str:
    launcher.run(shm, ranks, f"train_exported.py {how}", [0] * ranks, OUT=str(out))
    return store_checkpoint(shm, out / "storage", step, ranks)


def store_models(shm: Path, out: Path, *models: Any, shared: Any = None) -> str:
    """Store a checkpoint in which each rank has one of ``models``."""
    for rank, model in enumerate(models):
        writer = SnapshotWriter(shm, RankPosition(rank, len(models), rank, len(models), 0), 0)
        writer.write(1, {"model": shared} if shared else {}, {"parts": {"model": model}}, pin=False)
    return store_checkpoint(shm, out / "storage", 1, len(models))


def assert_expected(found: Any, out: Path, name: str = "model") -> None:
    torch.testing.assert_close(found, torch.load(out / f"expected-{name}.pt"), rtol=0, atol=0)


def assert_both_formats(checkpoint: Any, out: Path) -> None:
    assert_expected(load_file(checkpoint.export(out / "model.safetensors")), out)
    state = {key: torch.zeros_like(value) for key, value in torch.load(out / "expected-model.pt").items()}
    dcp.load(state, checkpoint_id=checkpoint.export(out / "dcp", format="dcp"))
    assert_expected(state, out)


@pytest.mark.exhaustive
def test_a_replicated_model_has_its_own_names_and_the_buffers_of_rank_0(warm: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    checkpoint = keepstep.load(folder := train_and_store(warm, shm, tmp_path, "replicated"))
    assert (checkpoint.step, checkpoint.parts) == (3, ("model", "optimizer"))
    assert_both_formats(checkpoint, tmp_path)
    net = nn.Sequential(nn.Linear(5, 5), nn.BatchNorm1d(5), nn.Linear(5, 5), nn.Linear(5, 1))
    net.register_buffer("halves", torch.zeros(3, 2).bfloat16())
    net.load_state_dict(load_file(tmp_path / "model.safetensors"))
    assert_expected(net.state_dict(), tmp_path)
    assert not torch.equal(keepstep.load(folder, rank=1).read()["1.running_mean"], net[1].running_mean)

    expected = torch.load(tmp_path / "expected-optimizer.pt")
    found = checkpoint.read("optimizer")
    zeros = {index: {key: torch.zeros_like(value) for key, value in entry.items()} for index, entry in expected["state"].items()}
    filled = {"state": zeros, "param_groups": [expected["param_groups"][0] | {"lr": 0.0}]}
    dcp.load(filled, checkpoint_id=checkpoint.export(tmp_path / "optimizer", "optimizer", "dcp"))
    for state in (found, filled):
        assert state["param_groups"] == expected["param_groups"]
        torch.testing.assert_close(state["state"], expected["state"], rtol=0, atol=0)


@pytest.mark.slow
def test_shards_are_joined(warm: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    checkpoint = keepstep.load(train_and_store(warm, shm, tmp_path, "sharded"))
    with pytest.warns(UserWarning, match="2 values of model differ between the ranks, such as 1.running_mean"):
        assert_both_formats(checkpoint, tmp_path)


@pytest.mark.slow
def test_stock_pytorch_joins_the_shards_as_the_docs_show(
    warm: WarmLauncher, shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path(train_and_store(warm, shm, tmp_path, "sharded")).rename(tmp_path / "step-5000")
    page = (Path(keepstep.__file__).parent.parent / "docs/reference/checkpoint-format.md").read_text()
    model = nn.Sequential(nn.Linear(5, 5), nn.BatchNorm1d(5)).bfloat16()
    monkeypatch.chdir(tmp_path)

    exec(page.split("```python\n")[1].split("```")[0], {"model": model})

    expected = torch.load(tmp_path / "expected-model.pt")
    assert all(torch.equal(weight, expected[name]) for name, weight in model.named_parameters())


@pytest.mark.slow
def test_each_stage_can_be_read(warm: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    folder = train_and_store(warm, shm, tmp_path, "stages", ranks=1, step=6)
    assert_expected(keepstep.load(folder).read(), tmp_path, "stage2")
    assert_expected(dict(keepstep.load(folder, stage=1).items()), tmp_path, "stage1")
    with pytest.raises(StateError, match="stage: this checkpoint has stages 1 to 2, not 3"):
        keepstep.load(folder, stage=3)


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", ["transformers", "wrapped_transformers"])
def test_from_pretrained_reads_the_shards_and_configuration_of_an_export(
    warm_trainers: WarmLauncher, shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr(export_formats, "SHARD_BYTES", 500)
    checkpoint = keepstep.load(train_and_store(warm_trainers, shm, tmp_path, how))
    folder = checkpoint.export(tmp_path / "pretrained", format="pretrained")
    assert len(list(folder.glob("model-*-of-*.safetensors"))) > 1
    warm_trainers.alone("train_exported.py from_pretrained", tmp_path, OUT=str(tmp_path))
    assert_expected(torch.load(tmp_path / "expected-pretrained.pt"), tmp_path)


def test_what_ranks_hold_in_different_ways_is_joined(shm: Path, tmp_path: Path) -> None:
    whole = np.arange(12.0).reshape(3, 4)
    models = [
        {
            "columns": {ARRAY: "jax", "data": make_sharded_node((3, 4), [], (0, 2 * rank), whole[:, 2 * rank : 2 * rank + 2].copy())},
            "zero": {SCATTERED: {rank: np.int8(rank)}},
            f"layer{rank}": np.zeros((0, 2)),
            "own": np.full(2, rank),
            "note": ["same", 1],
        }
        for rank in range(2)
    ]
    folder = store_models(shm, tmp_path, *models)
    with pytest.warns(UserWarning, match="1 values of model differ between the ranks, such as own"):
        found = keepstep.load(folder).read()
    both = {"columns": whole, "zero": {0: 0, 1: 1}, "layer1": np.zeros((0, 2)), "note": ["same", 1]}
    np.testing.assert_equal(found, both | {"layer0": np.zeros((0, 2)), "own": [0, 0]})
    np.testing.assert_equal(keepstep.load(folder, rank=1).read(), both | {"own": [1, 1]})
    with pytest.warns(UserWarning, match="1 values are not arrays, such as note"):
        file = keepstep.load(folder, rank=1).export(tmp_path)
    with safe_open(file, "np") as opened:
        assert sorted(opened.keys()) == ["columns", "layer1", "own", "zero.0", "zero.1"]
        assert json.loads(opened.metadata()[VALUES]) == {"note": ["same", 1]}


@pytest.mark.parametrize(
    ("model", "words"),
    [
        ({"a": np.ones(2), "w": make_sharded_node((4,), ["S(0)"], (0,), np.ones(2))}, "2 of 4 elements are missing"),
        ({"w": make_sharded_node((4,), ["_S(0, 2)"], None, np.ones(4))}, "cannot join the shards of w"),
        ({"w": np.ones(2, np.complex128)}, "because it has the type <c16"),
        ({"a.b": np.ones(2), "a": {"b": np.ones(2)}}, "the same dotted name"),
        ({"lr": 0.1}, "has no arrays"),
    ],
)
def test_a_failed_export_leaves_the_old_file(shm: Path, tmp_path: Path, model: Any, words: str) -> None:
    (target := tmp_path / "old.safetensors").write_text("old")
    with pytest.raises(StateError, match=words):
        keepstep.load(store_models(shm, tmp_path, model)).export(target)
    assert (target.read_text(), sorted(path.name for path in tmp_path.iterdir())) == ("old", ["old.safetensors", "storage"])


def test_a_slash_at_the_end_asks_for_a_folder(shm: Path, tmp_path: Path) -> None:
    checkpoint = keepstep.load(store_models(shm, tmp_path, {"w": np.ones(2)}))
    assert checkpoint.export(f"{tmp_path}/new/") == tmp_path / "new/model.safetensors"
    assert (tmp_path / "new/model.safetensors").is_file()


def test_the_format_peft_needs_an_adapter(shm: Path, tmp_path: Path) -> None:
    with pytest.raises(StateError, match="one active LoRA adapter"):
        keepstep.load(store_models(shm, tmp_path, {"weight": np.ones(2)})).export(tmp_path / "adapter", format="peft")


def test_an_export_that_from_pretrained_would_ignore_has_a_warning(shm: Path, tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="this is a PEFT model"):
        keepstep.load(store_models(shm, tmp_path, {"base_model.model.fc.lora_A.default.weight": np.ones(2)})).export(
            tmp_path / "model.safetensors"
        )


def test_damage_is_never_read(shm: Path, tmp_path: Path) -> None:
    folder = store_models(shm, tmp_path, {"w": torch.ones(9000)})
    data = b"".join(stream_archive(folder).chunks)
    (tar := tmp_path / "a.tar").write_bytes(data)
    assert keepstep.load(tar).read()["w"].sum() == 9000
    tar.write_bytes(data[:20_000])
    with pytest.raises(StateError, match=r"a\.tar as a checkpoint: it is not a complete tar file"):
        keepstep.load(tar)
    corrupt_byte(folder)
    for format in ("safetensors", "dcp"):
        with pytest.raises(StateError, match=r"rank-0\.safetensors does not match its checksum.*Download it again"):
            keepstep.load(folder).export(tmp_path / "out", format=format)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a.tar", "storage"]
    with pytest.raises(StateError, match=r"it has no manifest\.json"):
        keepstep.load(tmp_path)


@pytest.mark.parametrize("format", ["safetensors", "dcp"])
def test_memory_depends_on_the_largest_tensor(shm: Path, tmp_path: Path, format: str) -> None:
    half, largest = torch.ones(256, 1024), 2 << 20
    models = [{f"w{i}": make_sharded_node((512, 1024), ["S(0)"], (256 * rank, 0), half) for i in range(16)} for rank in range(2)]
    checkpoint = keepstep.load(store_models(shm, tmp_path, *models))
    checkpoint.export(tmp_path / "imports", format=format)
    tracemalloc.start()  # it sees the memory of NumPy, which holds each tensor that we read
    try:
        checkpoint.export(tmp_path / "measured", format=format)
        assert largest < tracemalloc.get_traced_memory()[1] < 3 * largest
    finally:
        tracemalloc.stop()


def test_an_export_reads_little_more_than_its_weights(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def make_layers(rank: int) -> dict[str, Any]:
        """Layers of two sizes alternate, and no shard ends at a block."""
        rows = {f"layer{index}": 500 if index % 2 else 700 for index in range(40)}
        return {
            name: make_sharded_node((2 * count, 250), ["S(0)"], (rank * count, 0), torch.ones(count, 250)) for name, count in rows.items()
        }

    for rank in range(2):
        writer = SnapshotWriter(shm, RankPosition(rank, 2, rank, 2, 0), 0)
        writer.write(1, {}, {"parts": {"model": make_layers(rank), "optimizer": make_layers(rank)}}, pin=False)
    checkpoint = keepstep.load(store_checkpoint(shm, tmp_path / "storage", 1, 2))
    sizes_read = []
    read_exactly = contents.read_exactly
    monkeypatch.setattr(contents, "read_exactly", lambda file, size, name: sizes_read.append(size) or read_exactly(file, size, name))

    exported = checkpoint.export(tmp_path / "model.safetensors")

    assert sum(sizes_read) < 1.1 * exported.stat().st_size


@pytest.mark.parametrize("axis", [None, 0, 1], ids=["whole", "rows", "columns"])
def test_slabs_make_up_the_whole_array(shm: Path, tmp_path: Path, axis: int | None) -> None:
    whole = np.arange(70.0).reshape(7, 10)
    two_rows = 2 * whole[0].nbytes
    models = [{"w": whole}]
    if axis is not None:
        offsets = [(0, 0), (3, 0) if axis == 0 else (0, 3)]
        halves = zip(offsets, np.split(whole, [3], axis), strict=True)
        models = [{"w": make_sharded_node(whole.shape, [], offset, half.copy())} for offset, half in halves]
    folder = store_models(shm, tmp_path, *models)
    files = local_reader.StoredFiles(local_reader.open_local_contents(Path(folder)))

    slabs = [bytes(slab) for slab in files.read_slabs(keepstep.load(folder)._join_part("model")["w"], two_rows)]

    assert max(map(len, slabs)) == two_rows
    assert b"".join(slabs) == whole.tobytes()


def test_a_model_with_injected_adapters_is_refused_for_from_pretrained(shm: Path, tmp_path: Path) -> None:
    checkpoint = keepstep.load(store_models(shm, tmp_path, {"q_proj.base_layer.weight": np.ones(2)}))

    with pytest.raises(StateError, match="adapters inside its layers"):
        checkpoint.export(tmp_path / "model", format="pretrained")
