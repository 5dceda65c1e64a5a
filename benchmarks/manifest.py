"""Size and cost of a checkpoint's manifest for Llama 3 70B, sharded with AdamW.

One node of 8 ranks writes real files, with the model's names and shapes but shards of one element. The other nodes link to these files.
"""

from __future__ import annotations

import argparse
import os
import pickle
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from keepstep.snapshot.format import FOLDER, MANIFEST, NodeShare, folder_name, rank_file
from keepstep.snapshot.shards import sharded
from keepstep.snapshot.writer import RankPosition, SnapshotWriter
from workers.checkpoint.catalog import catalog
from workers.checkpoint.writer import commit, write_share

PER_NODE, BLOCKS = 8, 80
WIDTH, KEYS, HIDDEN, WORDS = 8192, 1024, 28672, 128256
BLOCK = {
    "self_attn.q_proj": (WIDTH, WIDTH),
    "self_attn.k_proj": (KEYS, WIDTH),
    "self_attn.v_proj": (KEYS, WIDTH),
    "self_attn.o_proj": (WIDTH, WIDTH),
    "mlp.gate_proj": (HIDDEN, WIDTH),
    "mlp.up_proj": (HIDDEN, WIDTH),
    "mlp.down_proj": (WIDTH, HIDDEN),
    "input_layernorm": (WIDTH,),
    "post_attention_layernorm": (WIDTH,),
}
SHAPES = {f"model.layers.{number}.{name}": shape for number in range(BLOCKS) for name, shape in BLOCK.items()}
SHAPES |= {"model.embed_tokens": (WORDS, WIDTH), "model.norm": (WIDTH,), "lm_head": (WORDS, WIDTH)}


def state_of(rank: int) -> dict[str, Any]:
    def shard(shape: tuple[int, ...]) -> dict[str, Any]:
        return sharded(shape, ["S(0)"], (rank, 0)[: len(shape)], np.ones([1] * len(shape), np.float32))

    moments = [{"step": np.ones((), np.float32), "exp_avg": shard(shape), "exp_avg_sq": shard(shape)} for shape in SHAPES.values()]
    model = {f"{name}.weight": shard(shape) for name, shape in SHAPES.items()}
    return {"parts": {"model": model, "optimizer": {"state": dict(enumerate(moments))}}}


def shares_of(storage: Path, ranks: int) -> Iterator[NodeShare]:
    """Write the files of all nodes, and yield what their agents would send to the coordinator."""
    (shm := storage / "shm").mkdir()
    for rank in range(PER_NODE):
        SnapshotWriter(shm, RankPosition(rank, ranks, rank, PER_NODE, 0), 0).write(1, {}, state_of(rank), pin=True)
    yield (first := write_share(shm, str(storage), 1, 1, 0, 0, ranks // PER_NODE, range(PER_NODE)))
    folder, own = storage / FOLDER / folder_name(1, 1, 0), [file for file in first.files if file.name.startswith("rank-")]
    for node in range(1, ranks // PER_NODE):
        numbers = [node * PER_NODE + local for local in range(PER_NODE)]
        files = [replace(file, name=rank_file(rank), node=node) for file, rank in zip(own, numbers, strict=True)]
        for real, linked in zip(own, files, strict=True):
            os.link(folder / real.name, folder / linked.name)
        yield replace(first, node_index=node, ranks=numbers, files=files)


def measure(storage: Path, ranks: int) -> dict[str, float]:
    """Commit a checkpoint of ``ranks``, a multiple of 8, in the empty folder ``storage``. Return the figures by name."""
    shares = list(shares_of(storage, ranks))
    begun = time.thread_time()
    record = commit(str(storage), "job", 1, 0, 1, ranks, shares, 1.0, 2.0)
    committed = time.thread_time()
    assert [found.record for found in catalog(str(storage))] == [record]
    listed = time.thread_time()
    return {
        "manifest, bytes per rank": Path(record.url, MANIFEST).stat().st_size / ranks,
        "index in a rank's file, bytes": shares[-1].files[-1].index_bytes,
        "a node's message to the coordinator, bytes": max(len(pickle.dumps(share)) for share in shares),
        "commit, ms of CPU": (committed - begun) * 1000,
        "listing it, ms of CPU": (listed - committed) * 1000,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, nargs="+", default=[512, 8192])
    for ranks in parser.parse_args().ranks:
        with tempfile.TemporaryDirectory() as folder:
            print(f"{ranks} ranks:", "; ".join(f"{name}: {value:.0f}" for name, value in measure(Path(folder), ranks).items()))


if __name__ == "__main__":
    main()
