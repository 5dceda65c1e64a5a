"""What the server chooses for a spec that leaves things out."""

from typing import Any

import pytest

from orchestrator.jobs.rules.submission import apply_defaults, derive_name
from orchestrator.jobs.spec.errors import InvalidSpecError
from orchestrator.jobs.spec.sections import MAX_WORLD_SIZE
from orchestrator.nodes.model.node import Node, NodeState
from orchestrator.scheduling.rules.explanations import explain_unschedulable
from orchestrator.scheduling.rules.requests import idle_pool
from tests.orchestrator.make import node, spec

LARGE = node("large", 96, 8, 1000, labels={"gpu_type": "H100"})
SMALL = node("small", 16, 4, 64, labels={"gpu_type": "T4"})
UNREACHABLE = node("gone", 16, 4, 64, NodeState.UNREACHABLE)
MAX_RANKS_PER_NODE = 64
MAX_NAME_LENGTH = 200


@pytest.mark.parametrize(
    ("framework", "command", "other_fields", "ranks", "warns_of_idle_gpus"),
    [
        ("pytorch", "python a.py", {}, 4, False),
        ("pytorch", "python3.12 a.py", {}, 4, False),
        ("pytorch", "./a.py", {}, 4, False),
        ("lightning", "/opt/env/bin/python -m a", {}, 4, False),
        ("pytorch", "python a.py", {"resources": {"gpus_per_node": 4, "processes_per_node": 1}}, 1, True),
        ("pytorch", "torchrun a.py", {}, 4, False),
        ("pytorch", "torchrun --nproc-per-node 2 a.py", {}, 2, True),
        ("pytorch", "torchrun --nproc-per-node 2 a.py", {"resources": {}}, 2, False),
        ("plain", "torchrun --nproc-per-node 2 --rdzv-endpoint $HEAD:29500 a.py --lr ${LR}", {}, 2, False),
        ("plain", "torchrun --nproc-per-node $GPUS a.py", {}, 1, False),
        ("plain", "torchrun --nproc-per-node 2 a.py $LR && rm -r data", {}, 1, False),
        ("pytorch", "bash a.sh", {}, 1, True),
        ("pytorch", "python -m torch.distributed.launch a.py", {}, 1, True),
        ("pytorch", "python3.12 -m accelerate.commands.launch a.py", {}, 1, True),
        ("pytorch", "python /opt/bin/torchrun a.py", {}, 1, True),
        ("plain", "python a.py", {}, 1, False),
        ("jax", "python a.py", {}, 1, False),
        ("tensorflow", "python a.py", {}, 1, False),
        ("tensorflow", "python a.py", {"strategy": "parameter_server", "roles": {"worker": 1}}, 3, False),
    ],
)
def test_ranks_per_node_follow_from_the_framework_and_the_command(
    framework: str, command: str, other_fields: dict[str, Any], ranks: int, warns_of_idle_gpus: bool
) -> None:
    given = spec(framework=framework, command=command, **({"resources": {"gpus_per_node": 4}} | other_fields))
    complete = apply_defaults(given, [LARGE])
    assert complete.resources.processes_per_node == ranks
    assert ("idle GPUs" in complete.caveat) is warns_of_idle_gpus
    assert apply_defaults(complete, [SMALL]) == complete


@pytest.mark.parametrize(
    ("resources", "nodes", "cpus_and_memory_gb"),
    [
        ({}, [LARGE], (1, 2)),
        ({"gpus_per_node": 2}, [LARGE], (21, 225)),
        ({"gpus_per_node": 2, "cpus_per_node": 1}, [LARGE], (1, 225)),
        ({"gpus_per_node": 2}, [LARGE, SMALL], (7, 28)),
        ({"gpus_per_node": 2, "gpu_type": "H100"}, [LARGE, SMALL], (21, 225)),
        ({"gpus_per_node": 8}, [LARGE, SMALL], (86, 900)),
        ({"gpus_per_node": 2}, [LARGE, UNREACHABLE], (21, 225)),
        ({"gpus_per_node": 2}, [UNREACHABLE], (7, 28)),
        ({"gpus_per_node": 8}, [], (8, 16)),
        ({"gpus_per_node": 8}, [node("tiny", 1, 8, 2)], (1, 2)),
    ],
)
def test_cores_and_memory_follow_the_share_of_gpus_on_the_smallest_fitting_node(
    resources: dict[str, Any], nodes: list[Node], cpus_and_memory_gb: tuple[int, int]
) -> None:
    chosen = apply_defaults(spec(resources=resources), nodes).resources
    assert (chosen.cpus_per_node, chosen.memory_gb) == cpus_and_memory_gb


@pytest.mark.parametrize("machine", [LARGE, node("odd", 13, 8, 30.7), node("tight", 9, 8, 18)], ids=lambda machine: machine.id)
@pytest.mark.parametrize("gpus_by_job", [[8], [1] * 8, [3, 5], [1, 1, 2, 4]], ids=str)
def test_a_full_node_still_has_room_for_a_small_job(machine: Node, gpus_by_job: list[int]) -> None:
    jobs = [apply_defaults(spec(resources={"gpus_per_node": gpus}), [machine]).resources for gpus in (*gpus_by_job, 0)]
    assert sum(job.cpus_per_node for job in jobs) <= machine.cpus
    assert sum(job.memory_gb for job in jobs) <= machine.memory_gb


@pytest.mark.parametrize(
    ("command", "nodes", "gpus_per_node"),
    [
        pytest.param("python a.py", MAX_WORLD_SIZE // 16 + 1, 16, id="one rank per GPU exceeds the largest world size"),
        pytest.param(f"torchrun --nproc {MAX_RANKS_PER_NODE + 1} a.py", 1, 16, id="too many ranks per node"),
        pytest.param("torchrun --nproc 0 a.py", 1, 16, id="no ranks"),
    ],
)
def test_a_derived_number_of_ranks_outside_the_limits_is_rejected(command: str, nodes: int, gpus_per_node: int) -> None:
    with pytest.raises(InvalidSpecError, match=r"resources\.processes_per_node: "):
        apply_defaults(spec(framework="pytorch", command=command, resources={"nodes": nodes, "gpus_per_node": gpus_per_node}), [])


@pytest.mark.parametrize("command", [["/"], [".."], ["job-aaaaaaaaaaaa"], ["python", "-m", "a/b"], ["a\nb.py"], [" "], ["x" * 300]])
def test_a_derived_name_is_always_valid(command: list[str]) -> None:
    assert spec(name=derive_name(command)).name in ("job", "x" * MAX_NAME_LENGTH)


@pytest.mark.parametrize(
    "command",
    [
        "python3.12 -m train",
        "cd src && python train.py; ls",
        "cd src && python -m train",
        "A=1 python train.py",
        "HF_TOKEN=hf_abc train",
        "python train.py --lr $LR",
        "train | tee log",
    ],
)
def test_a_job_is_named_after_its_script(command: str) -> None:
    assert derive_name(spec(command=command).command) == "train"


def test_a_cluster_without_gpus_says_so() -> None:
    waiting = explain_unschedulable(spec(resources={"gpus_per_node": 8, "gpu_type": "H100"}).resources, idle_pool([node("a")]))
    assert waiting is not None
    assert waiting.message.endswith("GPU type H100; the nodes that take jobs have no GPUs")
