"""GPU types, node labels and same_label: who starts where, when, and why the others wait."""

from typing import Any

import pytest
from pydantic import ValidationError

from orchestrator.jobs.model.entities import ClusterView, Job
from orchestrator.jobs.spec.errors import list_field_errors
from orchestrator.jobs.spec.job_spec import JobSpec, dump_spec
from orchestrator.nodes.model.node import RAY_GPU_TYPE, DesiredNodeState, Node, matches_gpu_type
from orchestrator.scheduling.model import JobPlacement
from orchestrator.scheduling.rules.queue import decide_queue
from orchestrator.scheduling.rules.requests import list_node_capacities
from tests.orchestrator.decisions import schedule_on
from tests.orchestrator.make import NOW, job, node, spec


@pytest.mark.parametrize(
    ("wanted", "reported", "matches"),
    [
        ("H100", "H100", True),
        ("h100", "NVIDIA H100 80GB HBM3", True),
        ("NVIDIA H100", "H100", True),
        ("A100-80GB", "NVIDIA A100-SXM4-80GB", True),
        ("V100", "Tesla V100-SXM2-16GB", True),
        ("rtx4090", "GeForce-RTX-4090", True),
        ("MI300X", "AMD-Instinct-MI300X-OAM", True),
        ("A100-80GB", "NVIDIA A100-SXM4-40GB", False),
        ("A100-80GB", "A100", False),
        ("A10", "A100", False),
        ("A100", "A10", False),
        ("A10", "A10G", False),
        ("L4", "L40S", False),
        ("H200", "GH200", False),
        ("NVIDIA", "AMD-Instinct-MI300X-OAM", False),
        ("H100", "", False),
    ],
)
def test_a_name_matches_whole_words(wanted: str, reported: str, matches: bool) -> None:
    assert matches_gpu_type(wanted, reported) is matches


def gpu_job(name: str = "a", nodes: int = 1, **resources: Any) -> Job:
    return job(id=name, spec=spec(resources={"nodes": nodes, "gpus_per_node": 1} | resources))


def cluster(*texts: str) -> list[Node]:
    """Each text is a node with one GPU: its type or a dash, its labels, and whether it is busy or cordoned."""
    nodes = []
    for number, (kind, *words) in enumerate(text.split() for text in texts):
        labels = dict(word.split("=") for word in words if "=" in word) | ({} if kind == "-" else {RAY_GPU_TYPE: kind})
        wish = DesiredNodeState.CORDONED if "cordoned" in words else DesiredNodeState.SCHEDULABLE
        nodes.append(node(str(number), gpus=1, free_gpus=float("busy" not in words), labels=labels, desired=wish))
    return nodes


def placed(jobs: list[Job], nodes: list[Node], avoided: str = "") -> list[str]:
    """Return the digits of each job's nodes, or its reason to wait."""
    answers = schedule_on(jobs, list_node_capacities(nodes, (), {}), avoided).values()
    return ["".join(place.node_id for place in a.nodes) if isinstance(a, JobPlacement) else str(a.reason) for a in answers]


NO_ROOM, NO_NODES, BOTH = "WaitingForRoom", "WaitingForNodes", ["H100", "H200"]
RACKS = ("- rack=a", "- rack=b", "- rack=b", "- rack=c", "- rack=c", "- rack=c")
PLACEMENTS: dict[str, tuple[Job, tuple[str, ...], str]] = {
    "the type that it names": (gpu_job(gpu_type="a10"), ("A100", "-", "A10"), "2"),
    "the operator's type wins": (gpu_job(gpu_type="H100"), ("H100 gpu_type=A100", "A100 gpu_type=H100"), "1"),
    "no such type": (gpu_job(gpu_type="B200"), ("A100",), NO_NODES),
    "its type is busy": (gpu_job(gpu_type="H100"), ("A100", "H100 busy"), NO_ROOM),
    "all nodes have the same type": (gpu_job(nodes=2), ("A100", "H100", "H100"), "12"),
    "too few of each type": (gpu_job(nodes=2), ("A100", "H100", "-"), NO_NODES),
    "too few of one type are free": (gpu_job(nodes=2), ("A100", "H100", "H100 busy"), NO_ROOM),
    "unknown types count as one": (gpu_job(nodes=2), ("-", "H100", "-"), "02"),
    "without GPUs, types do not matter": (gpu_job(nodes=2, gpus_per_node=0), ("A100", "H100"), "01"),
    "one name does not mix variants": (gpu_job(nodes=2, gpu_type="A100"), ("A100-40GB", "A100-80GB"), NO_NODES),
    "one name in two spellings does not mix variants": (gpu_job(nodes=2, gpu_type=["A100", "a100"]), ("A100-40GB", "A100-80GB"), NO_NODES),
    "a list allows a mix": (gpu_job(nodes=2, gpu_type=BOTH), ("A100", "H100", "H200"), "12"),
    "a list prefers one type": (gpu_job(nodes=2, gpu_type=BOTH), ("H100", "H200", "H200"), "12"),
    "a list without a mix": (gpu_job(nodes=2, gpu_type=BOTH, same_label="gpu_type"), ("H100", "H200"), NO_NODES),
    "all labels": (gpu_job(node_labels={"pool": "spot", "rack": "a"}), ("- pool=spot", "- pool=own rack=a", "- pool=spot rack=a"), "2"),
    "one rack": (gpu_job(nodes=2, same_label="rack"), RACKS, "12"),
    "a rack with room for the spare": (gpu_job(nodes=2, same_label="rack", spare_nodes=1), RACKS, "34"),
    "no rack has room for the spares": (gpu_job(nodes=2, same_label="rack", spare_nodes=2), RACKS, "12"),
    "nodes without a rack are in none": (gpu_job(nodes=2, same_label="rack"), ("-", "-"), NO_NODES),
    "one rack and one type": (gpu_job(nodes=2, same_label="rack"), ("A100 rack=a", "H100 rack=a", "H100 rack=b", "H100 rack=b"), "23"),
}


@pytest.mark.parametrize("case", PLACEMENTS)
def test_where_a_job_starts(case: str) -> None:
    wanted, nodes, expected = PLACEMENTS[case]
    assert placed([wanted], cluster(*nodes)) == [expected]


def test_a_retry_prefers_a_rack_without_the_suspect() -> None:
    assert placed([gpu_job(nodes=2, same_label="rack")], cluster(*RACKS), avoided="1") == ["34"]
    assert placed([gpu_job(nodes=3, same_label="rack")], cluster(*RACKS), avoided="3") == ["453"]


@pytest.mark.parametrize(
    ("first", "nodes", "expected"),
    [
        (gpu_job(nodes=2, gpu_type="H100"), ("H100 busy", "H100", "A100"), [NO_ROOM, "2", NO_ROOM]),
        (gpu_job(nodes=2, same_label="rack"), ("- rack=a busy", "- rack=a", "- rack=b"), [NO_ROOM, "2", NO_ROOM]),
        (gpu_job(nodes=2), ("H100", "A100"), [NO_NODES, "0", "1"]),
    ],
)
def test_a_waiting_job_reserves_only_nodes_that_the_job_can_use(first: Job, nodes: tuple[str, ...], expected: list[str]) -> None:
    assert placed([first, gpu_job("b"), gpu_job("c")], cluster(*nodes)) == expected


MESSAGES: list[tuple[Job, str]] = [
    (gpu_job(gpu_type="B200"), "of memory, GPU type B200; no node matches; GPU types: A100 (1 node), H100 (2 nodes)"),
    (gpu_job(nodes=3, gpu_type="H100"), "; only 2 nodes match; GPU types: A100 (1 node), H100 (2 nodes)"),
    (
        gpu_job(nodes=3),
        "only 2 nodes are suitable with the same GPU type; GPU types: A100 (1 node), H100 (2 nodes); to mix GPU types, list",
    ),
    (gpu_job(gpu_type="H100", gpus_per_node=8), "no matching node is large enough, even when idle; the largest has 2 CPUs, 1 GPU"),
    (gpu_job(gpu_type="A100"), "the emptiest matching node has only 2 CPUs, 0 GPUs"),
    (gpu_job(gpus_per_node=0, node_labels={"rack": "c"}), "label rack=c; no node matches; values of rack: a (2 nodes), b (1 node)"),
    (gpu_job(gpus_per_node=0, same_label="zone"), "the same zone; no node matches; no node has the label zone; labels: rack"),
    (gpu_job(nodes=2, gpus_per_node=1, gpu_type=["A100", "H100"], same_label="rack"), "only 1 matching node has enough free with the same"),
]


@pytest.mark.parametrize(("wanted", "part"), MESSAGES)
def test_a_waiting_job_learns_what_the_nodes_have(wanted: Job, part: str) -> None:
    world = ClusterView((wanted,), {}, {}, tuple(cluster("A100 rack=a busy", "H100 rack=a", "H100 rack=b")))
    assert part in decide_queue(world, [wanted], NOW).answers["a"].message


def test_only_cordoned_nodes_of_the_right_type_are_named() -> None:
    wanted, nodes = gpu_job(gpu_type="H100"), cluster("A100 cordoned", "H100 cordoned")
    assert decide_queue(ClusterView((wanted,), {}, {}, tuple(nodes)), [wanted], NOW).answers["a"].message.startswith("node 1 is cordoned")


@pytest.mark.parametrize(("given", "stored"), [("H100", ["H100"]), (BOTH, BOTH), (None, [])])
def test_gpu_type_is_one_name_or_a_list(given: Any, stored: list[str]) -> None:
    made = gpu_job(gpu_type=given).spec
    assert dump_spec(made)["resources"]["gpu_type"] == stored
    assert JobSpec.model_validate_json(made.model_dump_json()) == made


@pytest.mark.parametrize(
    ("resources", "field", "part"),
    [
        ({"gpu_type": "H100", "gpus_per_node": 0}, "gpu_type", "ask for at least 1 GPU"),
        ({"gpu_type": "H100:8"}, "gpu_type.0", "A name such as H100"),
        ({"same_label": "rack=a"}, "same_label", "Name of a node label"),
    ],
)
def test_a_bad_field_is_named(resources: dict[str, Any], field: str, part: str) -> None:
    with pytest.raises(ValidationError) as caught:
        gpu_job(**resources)
    assert [(found.field, part in found.message) for found in list_field_errors(caught.value)] == [(f"resources.{field}", True)]
