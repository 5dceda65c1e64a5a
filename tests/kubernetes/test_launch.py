"""The recipe `deploy/kubernetes/job.yaml` on a real Kubernetes, in pods without root."""

import json
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from tests.cluster.conftest import wait_for
from tests.cluster.launched_training import WAIT_S, Training, train_under_torchrun
from tests.kubernetes.cluster import Kubernetes
from tests.kubernetes.tools import ROOT

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(7200)]

FAULT_STEP = 10
CLAIM = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "training"},
    "spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}},
}


def read_recipe(image: str) -> Any:
    """Return the Job with this image, and one rank in place of each pod's GPUs."""
    text = (ROOT / "deploy/kubernetes/job.yaml").read_text()
    for old, new in {"REGISTRY/training": image, "nvidia.com/gpu: 8": "memory: 3Gi", "--nproc-per-node=gpu": "--nproc-per-node=1"}.items():
        assert old in text
        text = text.replace(old, new)
    return yaml.safe_load(text)


@pytest.fixture
def namespace(kubernetes: Kubernetes) -> Iterator[str]:
    name = f"launch-{uuid.uuid4().hex[:6]}"
    kubernetes.kubectl("create", "namespace", name)
    yield name
    print(kubernetes.kubectl("get", "pods", "-n", name, "-o", "wide"))
    print(kubernetes.kubectl("logs", "-n", name, "-l", "job-name=train", "--prefix", "--tail=100", check=False))
    kubernetes.kubectl("delete", "namespace", name, "--wait=false")


@pytest.fixture
def training(kubernetes: Kubernetes, namespace: str) -> Training:
    """The recipe's Job, after its first steps."""
    kubernetes.kubectl("create", "-n", namespace, "-f-", input=json.dumps(CLAIM))
    kubernetes.kubectl("wait", "-n", namespace, "pvc/training", "--for=jsonpath={.status.phase}=Bound", "--timeout=2m")
    training = Training(kubernetes.find_volume("training", namespace))
    training.install()
    kubernetes.kubectl("create", "-n", namespace, "-f-", input=json.dumps(read_recipe(kubernetes.worker_image)))
    training.wait_for_step(FAULT_STEP)
    return training


def find_pod(kubernetes: Kubernetes, namespace: str, index: int) -> str:
    (pod,) = kubernetes.get("pods", "-n", namespace, "-l", f"batch.kubernetes.io/job-completion-index={index}")["items"]
    return pod["metadata"]["name"]


def assert_finishes_exactly(kubernetes: Kubernetes, namespace: str, training: Training) -> None:
    training.wait_for_restart()
    training.hurry()
    conditions = wait_for("the Job ends", lambda: kubernetes.get("job", "train", "-n", namespace)["status"].get("conditions"), WAIT_S)
    assert conditions[0]["reason"] == "CompletionsReached"
    assert training.read_weights() == train_under_torchrun()


@pytest.mark.parametrize("index", [0, 1])
def test_the_job_survives_a_killed_pod(kubernetes: Kubernetes, namespace: str, training: Training, index: int) -> None:
    if index == 0:  # the snapshots do not outlive the first pod
        training.wait_for_checkpoint()
    kubernetes.kill_pod(find_pod(kubernetes, namespace, index), namespace)
    assert_finishes_exactly(kubernetes, namespace, training)
    assert training.count_starts_from_scratch() == 1


@pytest.mark.parametrize("index", [0, 1])
def test_a_deleted_pod_costs_no_step(kubernetes: Kubernetes, namespace: str, training: Training, index: int) -> None:
    kubernetes.kubectl("delete", "pod", find_pod(kubernetes, namespace, index), "-n", namespace)
    assert_finishes_exactly(kubernetes, namespace, training)
    assert training.count_repeated_steps() <= 1  # a resume repeats a step to check itself
