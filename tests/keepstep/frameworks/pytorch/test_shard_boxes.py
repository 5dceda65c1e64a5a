"""KeepStep computes the same place for a shard as PyTorch's private function."""

from itertools import product
from typing import NamedTuple

import pytest
from torch.distributed.tensor import Replicate, Shard
from torch.distributed.tensor._utils import _compute_local_shape_and_global_offset

from keepstep.frameworks.pytorch.state.sharded import _compute_local_box


class Mesh(NamedTuple):
    shape: tuple[int, ...]
    coordinate: tuple[int, ...]

    def get_coordinate(self) -> list[int]:
        return list(self.coordinate)


@pytest.mark.parametrize("shape", [(1, 2), (4, 7), (12, 6)])
def test_uneven_nested_and_empty_shards_get_the_same_box_as_in_torch(shape: tuple[int, int]) -> None:
    for placements in product([Shard(0), Shard(1), Replicate()], repeat=2):
        for coordinate in product(range(3), range(2)):
            box = _compute_local_box(shape, Mesh((3, 2), coordinate), placements)
            assert (box.shape, box.offset) == _compute_local_shape_and_global_offset(shape, (3, 2), list(coordinate), placements)
