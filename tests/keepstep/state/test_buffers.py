"""Deques and growing lists as parts."""

from collections import deque
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch

import keepstep
from keepstep.older_data.packed_lists import COLUMNS, GROUPS, NUMBERS, STACKED
from keepstep.protocol.notes import read_notes
from keepstep.state.elastic import trees_equal
from keepstep.state.parts import DEQUE, NAMED, pack_sequences, unpack_sequences
from keepstep.state.tree import StateError, flatten_tree, unflatten_tree
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.local_runs import plain_run, resumed_run, store_checkpoint


class Move(NamedTuple):
    board: Any
    following: Any
    facts: Any


def move(n: int) -> Move:
    return Move(np.full(2 + n % 2, n), torch.full((2,), n / 3) if n % 3 else None, {"score": (n, n / 7, n > 4, np.float16(n), str(n))})


class Player(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.moves: deque[Move] = deque(maxlen=5)

    def get_extra_state(self) -> Any:
        return self.moves

    def set_extra_state(self, state: Any) -> None:
        self.moves = state


def play(run: Any, last: int) -> list[Any]:
    ring, history, held, player = deque([move(1)], 9), [], {"recent": (recent := deque(maxlen=2))}, Player()
    run.restore(ring=ring, history=history, held=held, player=player)
    while run.steps < last:
        history.extend(move(len(history)) for _ in range(300))
        ring.extend(history[-4:])
        recent.append(ring[0].board * 2)
        player.moves.extend(history[-2:])
        run.step()
    return [ring, history, recent, player.moves]


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", [torch_run, lambda shm, step: resumed_run(shm, step) if step else plain_run(shm)])
@pytest.mark.usefixtures("named_stage")
def test_buffers_are_restored_in_place(shm: Path, tmp_path: Path, start: Any) -> None:
    play(start(shm, 0), 1)
    play(start(shm, 1), 4)
    found = play(start(shm, 4), 5)
    assert trees_equal(found, play(plain_run(None), 5))
    assert not read_notes(shm, ())
    assert trees_equal(keepstep.load(store_checkpoint(shm, tmp_path, 5, 1)).read("ring"), found[0])


@pytest.mark.parametrize(
    "entries",
    [[], [()], [1, 1.0, True, 2**70], [np.array(1), np.int8(1), np.ones(0)], [np.ones(n) for n in range(20)], [deque([1]), deque()]],
)
def test_odd_entries_keep_their_types(entries: list[Any]) -> None:
    flatten_tree(packed := pack_sequences(deque(entries)))
    assert trees_equal(unpack_sequences(packed), deque(entries))


def test_the_columns_of_0_3_become_entries() -> None:
    columns = ({STACKED: np.arange(4).reshape(2, 2)}, {NUMBERS: np.array([0.5, 1.5])})
    pairs = {COLUMNS: columns, "padding": {NUMBERS: np.zeros(2, bool)}}
    saved = {DEQUE: {GROUPS: [pairs, [None]], "order": {NUMBERS: np.array([0, 1, 0])}}, "maxlen": 5}
    assert trees_equal(unpack_sequences(saved), deque([(np.array([0, 1]), 0.5), None, (np.array([2, 3]), 1.5)], 5))


def test_a_named_tuple_without_its_class_keeps_its_fields() -> None:
    assert unpack_sequences({NAMED: ["os", "system", "command"], "values": ["false"]}).command == "false"


@pytest.mark.parametrize("key", [DEQUE, NAMED, STACKED, NUMBERS, COLUMNS])
def test_a_forged_length_is_refused(key: str) -> None:
    with pytest.raises(StateError, match="invalid"):
        unpack_sequences({key: np.empty((1 << 40, 0)), "maxlen": None})


@pytest.mark.parametrize(
    ("skeleton", "shape"),
    [
        ([{"d": [[STACKED, {"a": 0}]]}] * 2, (9,)),
        ([{"a": 0}, {"a": -1}], (9,)),
        ({"d": [[NUMBERS, {"a": 0}]]}, (9, 1, 1)),
        ({"d": [[COLUMNS, [{"d": [[NUMBERS, {"a": 0}]]}]], ["padding", [0]]]}, (9,)),
    ],
)
def test_a_saved_byte_cannot_become_many_objects(skeleton: Any, shape: tuple[int, ...]) -> None:
    with pytest.raises(StateError, match="invalid"):
        unpack_sequences(unflatten_tree(skeleton, [np.zeros(shape, bool)]))


def descend(run: Any, hold: Any, last: int) -> list[Any]:
    weight, visits = torch.ones(2, requires_grad=True), np.zeros(2)
    state, optimizer = hold(weight, visits), torch.optim.SGD([weight], lr=0.1, momentum=0.5)
    frames = deque([blank := np.zeros(1)] * 3, 3)
    run.restore(state=state, optimizer=optimizer, frames=frames)
    while run.steps < last:
        weight.grad = weight.detach().clone()
        optimizer.step()
        visits += 1
        frames.append(frames[-1] + 1)
        run.step()
    return [weight, visits, state, frames, blank]


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", [torch_run, lambda shm, step: resumed_run(shm, step) if step else plain_run(shm)])
@pytest.mark.parametrize(
    "hold",
    [
        lambda *arrays: {"held": Move(*arrays, None)},
        lambda *arrays: Move(*arrays, None),
        lambda *arrays: {"held": deque(arrays)},
        lambda *arrays: deque([Move(*arrays, None)]),
        lambda *arrays: [*arrays, *(torch.ones(2) for _ in range(1100))],
    ],
)
@pytest.mark.usefixtures("named_stage")
def test_the_scripts_own_arrays_get_the_saved_values(shm: Path, start: Any, hold: Any) -> None:
    descend(start(shm, 0), hold, 2)
    assert trees_equal(descend(start(shm, 2), hold, 3), descend(plain_run(None), hold, 3))
