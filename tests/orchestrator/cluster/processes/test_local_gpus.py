"""How the nodes of `keepstep up` divide the GPUs of their machine."""

import pytest

from orchestrator.cluster.processes.local_gpus import CUDA, HIP, ROCR, explain_gpu_shortage, gpus_of_node, usable_gpus


@pytest.mark.parametrize(
    ("variable", "env", "installed_gpus", "shares"),
    [
        pytest.param(CUDA, {}, 8, ["0,1", "2,3"], id="the first ones"),
        pytest.param(CUDA, {}, 0, ["0,1", "2,3"], id="a machine without GPUs pretends"),
        pytest.param(CUDA, {CUDA: "7, 5,GPU-b2,1"}, 8, ["7,5", "GPU-b2,1"], id="those that the user chose"),
        pytest.param(CUDA, {ROCR: "0"}, 4, ["0,1", "2,3"], id="NVIDIA ignores AMD's variables"),
        pytest.param(HIP, {HIP: "4,5,6,7", CUDA: "0"}, 8, ["4,5", "6,7"], id="AMD's own variable comes first"),
        pytest.param(HIP, {CUDA: "4,5,6,7"}, 8, ["4,5", "6,7"], id="AMD reads NVIDIA's too"),
        pytest.param(HIP, {ROCR: "4,5,6,7"}, 8, ["0,1", "2,3"], id="HIP counts within what ROCR shows"),
    ],
)
def test_each_node_gets_its_own_gpus(variable: str, env: dict[str, str], installed_gpus: int, shares: list[str]) -> None:
    usable = usable_gpus(variable, env, installed_gpus)
    assert explain_gpu_shortage(usable, 2, 2) is None
    assert [gpus_of_node(usable, number, 2) for number in (1, 2)] == shares


@pytest.mark.parametrize(
    ("variable", "env", "installed_gpus", "usable_text"),
    [
        (CUDA, {}, 1, "only 1 (GPU 0)"),
        (CUDA, {CUDA: "3,3"}, 8, "only 1 (GPU 3)"),
        (CUDA, {CUDA: "2,-1,3"}, 8, "only 1 (GPU 2)"),
        (CUDA, {CUDA: ""}, 8, "none"),
        (CUDA, {CUDA: "NoDevFiles"}, 8, "none"),
        (HIP, {ROCR: "5"}, 8, "only 1 (GPU 0)"),
    ],
)
def test_nodes_never_share_a_gpu(variable: str, env: dict[str, str], installed_gpus: int, usable_text: str) -> None:
    assert f"need 2 x 1 GPUs, but KeepStep may use {usable_text} on this machine" in str(
        explain_gpu_shortage(usable_gpus(variable, env, installed_gpus), 2, 1)
    )
