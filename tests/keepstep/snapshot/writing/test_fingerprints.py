"""A fingerprint depends on all values of a tensor, and on nothing else."""

import pytest
import torch

from keepstep.snapshot.writing.fingerprints import fingerprint_tensors

ROWS, COLUMNS = 256, 512
MATRIX = torch.rand(ROWS, COLUMNS, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def fingerprint(tensor):
    return fingerprint_tensors({0: tensor})[0]


def flip_bit(index):
    changed = MATRIX.clone()
    changed.view(torch.int64).view(-1)[index] ^= 1
    return changed


CHANGED = {
    "the first bit": flip_bit(0),
    "a bit beyond the square": flip_bit(-1),
    "all signs": -MATRIX,
    "two rows swapped": MATRIX[[1, 0, *range(2, ROWS)]],
    "two columns swapped": MATRIX[:, [1, 0, *range(2, COLUMNS)]],
    "transposed": MATRIX.T.reshape(ROWS, COLUMNS),
}
BYTES = MATRIX.view(torch.uint8).view(-1)
LAYOUTS = {"transposed": MATRIX.T, "with gaps": MATRIX[:, ::2], "unaligned": BYTES[3:], "small": BYTES[1:8], "scalar": MATRIX[0, 0]}


@pytest.mark.parametrize("change", CHANGED)
def test_a_change_shows(change):
    assert fingerprint(CHANGED[change]) != fingerprint(MATRIX)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_contiguous_copy_has_the_same_fingerprint(layout):
    tensor = LAYOUTS[layout]
    assert fingerprint(tensor) == fingerprint(torch.empty(tensor.shape, dtype=tensor.dtype).copy_(tensor))
