"""Cost of a checkpoint's manifest and of a resize for Llama 3 70B, sharded with AdamW.

The state has the model's names and rows, but at most 4 columns. For the manifest, one node of 8 ranks writes real files, and the other
nodes link to them. In the resize, the job loses one node, and a rank in its middle restores. Each node has a real port, but only the old
ranks that this rank reads have real snapshots. The others have a header, and a summary that is derived from a real one.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import pickle
import resource
import tempfile
import time
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from dataclasses import astuple, replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.rank_config import RankPosition
from keepstep.rank.stages.restore import resize_stages
from keepstep.snapshot.formats.checkpoint_format import FOLDER, MANIFEST, NodeShare, folder_name, rank_file
from keepstep.snapshot.formats.slots import NOTHING, OWN_ONLY, read_header, slot_path
from keepstep.snapshot.reading.reader import open_copies
from keepstep.snapshot.reading.remote_shards import SUMMARY, RemoteCopies
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.saved_arrays import ReadBatch, load_tree
from keepstep.state.shards import SHARDED, ShardBox, intersect_boxes, make_sharded_node, read_box
from workers.checkpoint.catalog import list_checkpoints
from workers.checkpoint.writer import commit_checkpoint, write_share
from workers.replication import resize_shares
from workers.replication.inbox import SnapshotInbox
from workers.replication.peer_server import PeerServer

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


NARROW = {name: (rows, *(-(-each // WIDTH) for each in columns)) for name, (rows, *columns) in SHAPES.items()}


def box_of(shape: tuple[int, ...], rank: int, ranks: int) -> ShardBox:
    """Return a rank's rows, as ``fully_shard`` deals them out."""
    size = -(-shape[0] // ranks)
    start = min(rank * size, shape[0])
    return ShardBox((start, 0)[: len(shape)], (min(size, shape[0] - start), *shape[1:]))


def values(box: ShardBox) -> Any:
    """Each element is the number of its row."""
    return (np.ones(box.shape, np.float32).T * np.arange(box.offset[0], box.offset[0] + box.shape[0], dtype=np.float32)).T.copy()


def state_of(rank: int, ranks: int) -> dict[str, Any]:
    def shard(shape: tuple[int, ...]) -> dict[str, Any]:
        return make_sharded_node(shape, ["S(0)"], (box := box_of(shape, rank, ranks)).offset, values(box))

    moments = [{"step": np.ones((), np.float32), "exp_avg": shard(shape), "exp_avg_sq": shard(shape)} for shape in NARROW.values()]
    model = {f"{name}.weight": shard(shape) for name, shape in NARROW.items()}
    return {"parts": {"model": model, "optimizer": {"state": dict(enumerate(moments))}}, "random": dict.fromkeys("abcd", rank)}


def shares_of(storage: Path, ranks: int) -> Iterator[NodeShare]:
    """Write the files of all nodes, and yield what their agents would send to the coordinator."""
    (shm := storage / "shm").mkdir()
    for rank in range(PER_NODE):
        SnapshotWriter(shm, RankPosition(rank, ranks, rank, PER_NODE, 0), 0).write(1, {}, state_of(rank, ranks), pin=True)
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
    record = commit_checkpoint(str(storage), "job", 1, 0, 1, ranks, shares, 1.0, 2.0)
    committed = time.thread_time()
    assert [found.record for found in list_checkpoints(str(storage))] == [record]
    listed = time.thread_time()
    return {
        "manifest, bytes per rank": Path(record.url, MANIFEST).stat().st_size / ranks,
        "index in a rank's file, bytes": shares[-1].files[-1].index_bytes,
        "a node's message to the coordinator, bytes": max(len(pickle.dumps(share)) for share in shares),
        "commit, ms of CPU": (committed - begun) * 1000,
        "listing it, ms of CPU": (listed - committed) * 1000,
    }


def keep_old_ranks(nodes: list[Path], rank: int, ranks: int) -> tuple[dict[int, bytes], float]:
    """Fill the nodes for the new ``rank``. Return (the summary of each old rank, the seconds of CPU that a real one takes)."""
    shapes = list(dict.fromkeys(NARROW.values()))
    wanted = {shape: box_of(shape, rank, ranks - PER_NODE) for shape in shapes}
    real = {rank, rank + 1} | {old for old in range(ranks) for shape in shapes if intersect_boxes(wanted[shape], box_of(shape, old, ranks))}
    summaries, spent = {}, 0.0
    for old in range(ranks):
        (folder := nodes[old * len(nodes) // ranks] / "old").mkdir(parents=True, exist_ok=True)
        if old in real:
            SnapshotWriter(folder, RankPosition(old, ranks, 0, 1, 0), 0).write(1, {}, state_of(old, ranks), pin=False)
            begun = time.thread_time()
            summaries[old] = resize_shares._summarize_old_rank(slot_path(folder, old, 0), read_header(slot_path(folder, old, 0)))
            spent += time.thread_time() - begun
        else:
            slot_path(folder, old, 0).write_bytes(replace(NOTHING, state=OWN_ONLY, rank=old, world_size=ranks, step=1).pack())
    form, free, _, has_lead = json.loads(summaries[rank])
    for old in set(range(ranks)) - real:
        boxes = [astuple(box_of(shape, old, ranks)) for shape in shapes]
        summaries[old] = json.dumps([form, [each ^ (old + 1) for each in free], boxes, has_lead], separators=(",", ":")).encode()
    return summaries, spent / len(real)


def restore(shm: Path, rank: int, ranks: int) -> int:
    """Read and check a new rank's rows of all arrays. Return the number of descriptions that this took."""
    described: list[None] = []
    state = open_copies(shm, "old", rank, ranks - PER_NODE, ranks, lambda: described.append(None))
    parts = resize_stages(state, rank, ranks - PER_NODE)[0][0].rank_local.parts
    moments = parts["optimizer"]["state"].values()
    nodes = [*parts["model"].values(), *(entry[key] for entry in moments for key in ("exp_avg", "exp_avg_sq"))]
    boxes = [box_of(tuple(node[SHARDED]), rank, ranks - PER_NODE) for node in nodes]
    with ReadBatch() as reads:
        arrays = [read_box(reads, node, box, np.empty(box.shape, np.float32)) for node, box in zip(nodes, boxes, strict=True)]
    assert all(np.array_equal(array, values(box)) for array, box in zip(arrays, boxes, strict=True))
    assert sum(load_tree([entry["step"] for entry in moments])) == len(SHAPES)
    return len(described)


def timed_resize(shm: Path, holders: list[PeerAddress], rank: int, ranks: int) -> dict[str, float]:
    with closing(resize_shares.PieceRelay(shm, holders, ranks)):
        begun = time.process_time()
        list(RemoteCopies(shm, "old").ask([(0, *SUMMARY)]))
        collecting, begun = time.process_time() - begun, time.thread_time()
        described = restore(shm, rank, ranks)
        restoring = time.thread_time() - begun
        tracemalloc.start()
        restore(shm, rank, ranks)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    return {
        "a node collects and serves the summaries, ms of CPU": collecting * 1000,
        "descriptions that a new rank reads": described,
        "its restore, ms of CPU": restoring * 1000,
        "its peak memory, MB": peak / 1e6,
    }


async def measure_resize(folder: Path, ranks: int) -> dict[str, float]:
    """Go from ``ranks``, a multiple of 8, to 8 fewer, in the empty ``folder``. Return the figures by name."""
    nodes, rank = [folder / f"node{index}" for index in range(ranks // PER_NODE - 1)], ranks // 2
    summaries, summary_s = keep_old_ranks(nodes, rank, ranks)
    ports = [PeerServer("127.0.0.1", SnapshotInbox().receive) for _ in nodes]
    for port, shm in zip(ports, nodes, strict=True):
        resize_shares.serve_pieces(port, shm)
    serving = [asyncio.create_task(port.serve()) for port in ports]
    with patch.object(resize_shares, "_summarize_old_rank", lambda _, header: summaries[header.rank]):
        found = await asyncio.to_thread(timed_resize, nodes[rank * len(nodes) // ranks], [port.address for port in ports], rank, ranks)
    for task in serving:
        task.cancel()
    return {"a summary, bytes": max(map(len, summaries.values())), "making one, ms of CPU": summary_s * 1000} | found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, nargs="+", default=[64, 1024, 8192])
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)  # a port for each node
    for ranks in parser.parse_args().ranks:
        with tempfile.TemporaryDirectory() as storage, tempfile.TemporaryDirectory() as memory:
            results = {"checkpoint": measure(Path(storage), ranks), "resize": asyncio.run(measure_resize(Path(memory), ranks))}
        for subject, found in results.items():
            print(f"{ranks} ranks, {subject}:", "; ".join(f"{name}: {value:.0f}" for name, value in found.items()))


if __name__ == "__main__":
    main()
