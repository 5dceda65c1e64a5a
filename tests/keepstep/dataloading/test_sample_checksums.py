"""The checksum that confirms a seek accepts any sample."""

import pytest
import torch

from keepstep.dataloading.seek_checks import update_checksum


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("kind", ["sparse", "nested"])
def test_a_tensor_that_cannot_be_sliced_leaves_the_decision_to_the_rest(kind: str) -> None:
    tensor = torch.eye(3).to_sparse() if kind == "sparse" else torch.nested.nested_tensor([torch.ones(2), torch.ones(3)])
    first, same, other = (update_checksum({"x": tensor.clone(), "label": torch.tensor(label)}, 0) for label in (1, 1, 2))
    assert first == same != other
