"""In a resize, a new rank reads a few descriptions, yet finds every shard, and every difference between the old ranks."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from keepstep.protocol.rank_config import RankPosition
from keepstep.run.stages.restore import resize_stages
from keepstep.snapshot import reader
from keepstep.snapshot.remote_shards import DESCRIPTION, SUMMARY, RemoteCopies
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.saved_arrays import ReadBatch, load_tree
from keepstep.state.saved_stages import RankLocalState, SavedStage, StageKey, pack_stages
from keepstep.state.shards import SCATTERED, SHARDED, ShardBox, make_sharded_node, read_box, whole_box
from keepstep.state.tree import StateError
from tests.workers.replication.ports import listening
from workers.replication.resize_shares import PieceRelay

WHOLE = np.arange(96 * 6, dtype=np.int32).reshape(96, 6)
OLD_WORLD_SIZE, ODD_RANK = 24, 17


@dataclass
class Job:
    """This node keeps old rank 0, and another one keeps the rest."""

    shm: Path
    stack: contextlib.ExitStack
    described: list[int] = field(default_factory=list)  # the size of each description that a new rank has parsed
    senders: set[int] = field(default_factory=set)  # the old ranks whose arrays it has asked for

    def save(self, count: int, *stages: Callable[[int], RankLocalState]) -> None:
        for rank in range(count):
            (folder := self.shm / ("other" if rank else "") / "old").mkdir(parents=True, exist_ok=True)
            saved = [SavedStage(StageKey(str(i)), 5, ["draw"], {}, own(rank)) for i, own in enumerate(stages)]
            SnapshotWriter(folder, RankPosition(rank, count, 0, 1, 0), 0).write(5, *pack_stages(saved, len(saved) - 1), pin=False)
        ports = [self.stack.enter_context(listening(shm)).address for shm in (self.shm, self.shm / "other")]
        self.stack.enter_context(contextlib.closing(PieceRelay(self.shm, ports, count)))

    def resume(self, rank: int, world_size: int, stage: int = -1) -> SavedStage:
        self.described.clear()
        self.senders.clear()
        return resize_stages(reader.open_copies(self.shm, "old", rank, world_size), rank, world_size)[0][stage]


@pytest.fixture
def job(shm: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Job]:
    ask, parse = RemoteCopies.ask, reader.parse_description

    def asked(elsewhere: RemoteCopies, pieces: Any) -> Any:
        made.senders.update(rank for rank, *wanted in pieces if tuple(wanted) not in (DESCRIPTION, SUMMARY))
        return ask(elsewhere, pieces)

    monkeypatch.setattr(RemoteCopies, "ask", asked)
    monkeypatch.setattr(reader, "parse_description", lambda text, holder: (made.described.append(len(text)), parse(text, holder))[1])
    with contextlib.ExitStack() as stack:
        yield (made := Job(shm, stack))


def cut(box: ShardBox, array: Any = WHOLE) -> Any:
    return array[tuple(slice(start, start + length) for start, length in zip(box.offset, box.shape, strict=True))]


def shard(*boxes: ShardBox, array: Any = WHOLE) -> dict[str, Any]:
    return {SHARDED: list(array.shape), "placements": [], "pieces": [[list(box.offset), cut(box, array)] for box in boxes]}


def row_box(rank: int, count: int) -> ShardBox:
    """Split as torch does, which may leave the last ranks empty."""
    size = -(-len(WHOLE) // count)
    start = min(rank * size, len(WHOLE))
    return ShardBox((start, 0), (min(size, len(WHOLE) - start), 6))


def read(node: dict[str, Any], box: ShardBox) -> Any:
    with ReadBatch() as reads:
        return read_box(reads, node, box, np.full(box.shape, -1, np.int32))


def usual_state(rank: int, count: int = OLD_WORLD_SIZE) -> RankLocalState:
    parts = {"w": shard(row_box(rank, count)), "step": np.full(3, 5.0), "lr": 0.1, "draw": 7}
    return RankLocalState(parts, {"python": rank, "numpy": np.ones(2)})


@pytest.mark.slow
@pytest.mark.parametrize("count", [6, 48])
def test_a_new_rank_reads_two_descriptions_however_many_ranks_saved(job: Job, count: int) -> None:
    job.save(count, lambda rank: usual_state(rank, count))
    for rank in (1, 2):
        own = job.resume(rank, count // 2).rank_local
        assert np.array_equal(read(own.parts["w"], row_box(rank, count // 2)), cut(row_box(rank, count // 2)))
        assert (len(job.described), job.senders) == (2, {2 * rank, 2 * rank + 1})
        assert (load_tree(own.parts["step"]).tolist(), own.random["python"]) == ([5.0] * 3, rank)
        assert job.senders == {rank, 2 * rank, 2 * rank + 1}  # not rank 0, whose node would have to serve all


LAYOUTS: dict[str, Callable[[int], list[ShardBox]]] = {
    "some ranks are empty": lambda rank: [row_box(rank, 20)],
    "reversed": lambda rank: [row_box(OLD_WORLD_SIZE - 1 - rank, OLD_WORLD_SIZE)],
    "two dimensions": lambda rank: [ShardBox((rank // 3 * 12, rank % 3 * 2), (12, 2))],
    "replicas": lambda rank: [row_box(rank % 4, 4)],
    "uneven": lambda rank: [ShardBox((rank**2 // 6, 0), ((rank + 1) ** 2 // 6 - rank**2 // 6, 6))],
    "none, one or two pieces": lambda rank: [row_box(rank // 3 * 3 + i, OLD_WORLD_SIZE) for i in ([], [0], [1, 2])[rank % 3]],
    "one rank has it all": lambda rank: [whole_box(WHOLE.shape)] * (rank == ODD_RANK),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("layout", LAYOUTS)
def test_any_layout_is_found_beside_another_of_the_same_shape(job: Job, layout: str) -> None:
    job.save(
        OLD_WORLD_SIZE,
        lambda rank: RankLocalState({"a": shard(row_box(rank, OLD_WORLD_SIZE), array=-WHOLE), "b": shard(*LAYOUTS[layout](rank))}),
    )
    for rank in range(5):
        parts, box = job.resume(rank, 5).rank_local.parts, row_box(rank, 5)
        assert np.array_equal(read(parts["a"], box), -cut(box))
        assert np.array_equal(read(parts["b"], box), cut(box))
        assert len(job.described) <= 4


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda own: own.parts.update(lr=0.2), "at lr differs"),
        (lambda own: own.parts.update(step=np.array([5.0, 5.0, 6.0])), "at step differs"),
        (lambda own: own.parts.update(more=1), "at more differs"),
        (lambda own: own.parts.pop("w"), "at w differs"),
        (lambda own: own.parts.update(w=shard(row_box(ODD_RANK, OLD_WORLD_SIZE), array=WHOLE[:80])), "arrays of different shapes"),
        (lambda own: own.parts.update(w=make_sharded_node(WHOLE.shape, [], None, WHOLE[:4])), "works only with the number of ranks"),
        (lambda own: own.window.update(unsynced=["w"]), "whose gradients belong to 24 ranks"),
        (lambda own: own.unknown.update(later=1), "at later cannot be used"),
    ],
)
def test_one_rank_that_differs_is_found(job: Job, change: Callable[[RankLocalState], Any], words: str) -> None:
    owns = [usual_state(rank) for rank in range(OLD_WORLD_SIZE)]
    change(owns[ODD_RANK])
    job.save(OLD_WORLD_SIZE, owns.__getitem__)
    for rank in (0, ODD_RANK):
        with pytest.raises(StateError, match=words):
            job.resume(rank, 20)
        assert len(job.described) <= 3


@pytest.mark.slow
def test_an_array_without_a_digest_is_still_compared(job: Job) -> None:
    job.save(OLD_WORLD_SIZE, lambda rank: RankLocalState({"pieces": {"x": np.full(2, rank == ODD_RANK)}}))
    with pytest.raises(StateError, match="at pieces/x differs"):
        job.resume(0, 2)


@pytest.mark.parametrize(("odd", "reseed"), [(None, ("python",)), (ODD_RANK, ("draw", "python", "numpy"))])
def test_generators_count_as_equal_only_if_all_ranks_agree(job: Job, odd: int | None, reseed: tuple[str, ...]) -> None:
    job.save(OLD_WORLD_SIZE, lambda rank: RankLocalState({"draw": rank == odd}, {"python": rank, "numpy": np.full(2, rank == odd)}))
    stage = job.resume(OLD_WORLD_SIZE + 2, 30)
    assert (stage.reseed, stage.rank_local.random["python"]) == (reseed, 2)


def test_buffers_come_from_rank_0_and_scattered_values_from_their_ranks(job: Job) -> None:
    def own(rank: int) -> RankLocalState:
        held = {rank: np.full(2, rank)} if rank % 3 == 2 else {}
        return RankLocalState({"model": {"mean": np.full(1, rank)}, "zero": {SCATTERED: held}}, lead=["model"])

    job.save(OLD_WORLD_SIZE, own)
    parts = load_tree(job.resume(7, 12).rank_local.parts)
    assert parts["model"]["mean"].tolist() == [0]
    assert {key: value.tolist() for key, value in parts["zero"][SCATTERED].items()} == {
        rank: [rank] * 2 for rank in range(2, OLD_WORLD_SIZE, 3)
    }
    assert len(job.described) <= 3 + OLD_WORLD_SIZE // 3


def test_an_earlier_stage_keeps_all_its_pieces(job: Job) -> None:
    job.save(
        OLD_WORLD_SIZE,
        lambda rank: RankLocalState({"w": shard(row_box(OLD_WORLD_SIZE - 1 - rank, OLD_WORLD_SIZE), array=-WHOLE)}),
        usual_state,
    )
    earlier = job.resume(3, 12, stage=0).loaded().rank_local.parts["w"]
    assert type(earlier["pieces"]) is list  # so that the next snapshot can save it
    assert np.array_equal(read(earlier, whole_box(WHOLE.shape)), -WHOLE)
