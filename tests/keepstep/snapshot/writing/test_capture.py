"""The fast way to re-read a state never misses a change, and every copy is exact."""

import copy
import json
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from keepstep.snapshot.layout import BLOCK, LARGE
from keepstep.snapshot.writing.plan import TreeOutline
from keepstep.state.tree import encode_scalars, fill_skeleton, flatten_tree, unflatten_tree
from tests.keepstep.restored import round_trip
from tests.keepstep.snapshot.random_trees import keys, trees, trees_identical


def outline(tree: Any) -> TreeOutline:
    skeleton, leaves = flatten_tree(tree, "", [])
    return TreeOutline(skeleton, [leaf for _, leaf in leaves])


def mutate(draw: st.DrawFn, tree: Any) -> Any:
    """The tree with one place below it exchanged, dropped or added."""
    if isinstance(tree, dict) and tree and draw(st.booleans()):
        key = draw(st.sampled_from(list(tree)))
        changed = dict(tree)
        match draw(st.integers(0, 3)):
            case 0:
                del changed[key]
            case 1:
                changed[draw(keys)] = draw(trees)
            case 2:
                changed[key] = mutate(draw, tree[key])
            case _:
                changed[key] = changed.pop(key)  # another order
        return type(tree)(changed)
    if isinstance(tree, list | tuple) and tree and draw(st.booleans()):
        at = draw(st.integers(0, len(tree) - 1))
        return type(tree)([mutate(draw, item) if i == at else item for i, item in enumerate(tree)])
    return draw(trees)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.data())
def test_an_outline_reads_what_flatten_would_or_nothing(data: st.DataObject) -> None:
    first = data.draw(trees)
    second = data.draw(st.composite(mutate)(first)) if data.draw(st.booleans()) else copy.deepcopy(first)
    scalars: list[Any] = []
    skeleton, leaves = flatten_tree(second, "", scalars)
    read = outline(first).read(second)
    if read is None:
        known = flatten_tree(first, "", [])
        assert (skeleton, [form(leaf) for _, leaf in leaves]) != (known[0], [form(leaf) for _, leaf in known[1]])
        return
    assert [id(array) for array in read[0]] == [id(leaf) for _, leaf in leaves]
    assert trees_identical(unflatten_tree(filled(flatten_tree(first, "", [])[0], read[1]), read[0]), second)
    assert trees_identical(unflatten_tree(filled(skeleton, scalars), read[0]), second)


def filled(skeleton: Any, scalars: list[Any]) -> Any:
    return fill_skeleton(json.loads(json.dumps(skeleton)), json.loads(encode_scalars(scalars)))


def form(array: Any) -> Any:
    return type(array), array.dtype, array.shape


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({1: 2}, {True: 2}),
        ({"a": [1, 2]}, {"a": [1, torch.ones(1)]}),
        ({"a": torch.ones(2)}, {"a": np.ones(2, np.float32)}),
        ({"a": torch.ones(2)}, {"a": torch.ones(2).to_sparse()}),
        ({"a": np.float32(1)}, {"a": np.array(1, np.float32)}),
        ({"a": {}}, {"a": []}),
        ({"a": {}}, {"a": OrderedDict()}),
        ({"a": (1,)}, {"a": (1, 2)}),
        ({"a": 1}, {"a": {1}}),
    ],
)
def test_trees_that_look_alike_have_other_outlines(before: Any, after: Any) -> None:
    assert outline(before).read(after) is None
    assert outline(before).read(before) is not None


BIG = BLOCK // 4 + 1000  # of float32, more than one piece
ARRAYS: dict[str, Callable[[], Any]] = {
    "small": lambda: torch.arange(5.0),
    "big": lambda: torch.randn(BIG),
    "exactly one piece": lambda: torch.randn(BLOCK // 4),
    "just large": lambda: torch.randn(LARGE // 4),
    "gradient": lambda: torch.nn.Parameter(torch.randn(300, 300)),
    "transposed": lambda: torch.randn(500, 700).t(),
    "strided": lambda: torch.randn(2 * BIG)[::2],
    "channels last": lambda: torch.randn(4, 16, 40, 40).contiguous(memory_format=torch.channels_last),
    "view with an offset": lambda: torch.randn(BIG + 3)[3:],
    "expanded": lambda: torch.randn(1, 200).expand(300, 200),
    "conjugated": lambda: torch.randn(200, 200, dtype=torch.complex64).conj().resolve_conj(),
    "negated": lambda: torch.randn(200, 200, dtype=torch.complex64).conj().imag,
    "bfloat16": lambda: torch.randn(BIG).bfloat16(),
    "bool": lambda: torch.randn(2 * LARGE) > 0,
    "no element": lambda: torch.empty(0, 3),
    "one": lambda: torch.tensor(3, dtype=torch.int8),
    "numpy": lambda: np.random.default_rng(0).normal(size=BIG),
    "numpy in Fortran's order": lambda: np.asfortranarray(np.random.default_rng(0).normal(size=(300, 200))),
    "numpy, strided": lambda: np.arange(2 * BIG)[::2],
    "numpy, big-endian": lambda: np.arange(BIG).astype(">f8"),
    "numpy, read only": lambda: np.frombuffer(b"x" * 2 * LARGE, np.uint8),
    "numpy scalar": lambda: np.float16(2.5),
}


def test_arrays_with_any_layout_in_memory_come_back() -> None:
    arrays = {name: make() for name, make in ARRAYS.items()}
    restored = round_trip(arrays)
    for name, array in arrays.items():
        assert trees_identical(restored[name], array.detach().resolve_neg().contiguous() if torch.is_tensor(array) else array), name
