"""The rules for containers that no machine of the tests can show, and the spec's field."""

import pytest
from pydantic import ValidationError

from orchestrator.jobs.spec.environment import Runtime
from workers.preparation.container_engines import (
    AMD,
    NVIDIA,
    ContainerEngine,
    hidden_variables,
    is_image_missing,
    select_digests,
    with_registry,
)

DIGEST = f"@sha256:{'0' * 64}"


@pytest.mark.parametrize(
    ("engine", "device", "option"),
    [("podman", NVIDIA, "--device=nvidia.com/gpu=all"), ("docker", NVIDIA, "--gpus=all"), ("apptainer", AMD, "--rocm")],
)
def test_gpus_and_the_operators_options_come_before_the_image(engine: str, device: str, option: str) -> None:
    command = ContainerEngine(engine, engine, ("--volume=/data",), (7, 8), ()).command("IMAGE", "python", {}, [device], {})
    assert command.index(option) < command.index("--volume=/data") < command.index("IMAGE")


def test_the_node_hides_no_variable_of_the_image_but_chooses_the_gpus() -> None:
    passed = {"NCCL_DEBUG": "WARN", "CUDA_VISIBLE_DEVICES": "2", "ROCR_VISIBLE_DEVICES": "1", "HF_HOME": "/cache/hf", "DATA": "/data"}
    hidden = {"LANG": "C", "LD_LIBRARY_PATH": ":/lib", "CUDA_HOME": "/cache-of-cuda"}
    assert (
        hidden_variables(
            passed | hidden, image_names=["LANG", "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"], job_names=["DATA"], mounts=["/cache"]
        )
        == hidden
    )


@pytest.mark.parametrize(
    ("name", "full", "known"),
    [
        ("python:3.12", "docker.io/python:3.12", "docker.io/library/python"),
        ("pytorch/pytorch", "docker.io/pytorch/pytorch", "pytorch/pytorch"),
        (f"host:5000/a:1{DIGEST}", f"host:5000/a:1{DIGEST}", "host:5000/a"),
    ],
)
def test_a_name_leads_to_its_own_repository(name: str, full: str, known: str) -> None:
    assert with_registry(name) == full
    assert select_digests(name, [f"other.io/python{DIGEST}", known + DIGEST]) == [known + DIGEST]


def test_a_registry_that_refuses_a_name_differs_from_an_engine_that_refuses_its_user() -> None:
    assert is_image_missing("reading manifest 1 in docker.io/a/b: requested access to the resource is denied")
    assert not is_image_missing("permission denied while trying to connect to the Docker daemon socket")


@pytest.mark.parametrize("image", ["python", "nvcr.io/nvidia/pytorch:25.01-py3", f"host:5000/a:1{DIGEST}", "/images/a.sif"])
def test_the_spec_takes_names_digests_and_files(image: str) -> None:
    assert Runtime(image=image).image == image


@pytest.mark.parametrize(
    "fields", [{"image": "--privileged"}, {"image": "docker://a"}, {"image": "a.b/C"}, {"image": "a", "inherit": True}]
)
def test_the_spec_refuses_options_and_two_bases(fields: dict) -> None:
    with pytest.raises(ValidationError, match=r"must be an image|and runtime\.image; remove one"):
        Runtime(**fields)
