"""The test cluster itself, with plain pods. If these tests fail, the chart is not to blame."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.cluster.conftest import wait_for
from tests.kubernetes.cluster import Kubernetes

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(3600)]

FETCH = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1], timeout=5).read().decode())"


@pytest.fixture
def namespace(kubernetes: Kubernetes) -> Iterator[str]:
    name = f"web-{secrets.token_hex(3)}"
    kubernetes.kubectl("create", "namespace", name)
    yield name
    kubernetes.kubectl("delete", "namespace", name, "--wait=false")
    kubernetes.kubectl("uncordon", *kubernetes.nodes)


def test_names_and_volumes_follow_a_pod_to_another_node(kubernetes: Kubernetes, namespace: str) -> None:
    def read_in_pod(*command: str) -> list[str]:
        return kubernetes.kubectl("exec", "-n", namespace, "web-1", "--", *command, check=False).split()

    def wait_for_nodes(url: str, *nodes: str) -> None:
        wait_for(f"{nodes} at {url}", lambda: sorted(read_in_pod("python", "-c", FETCH, url)) == sorted(nodes), 120)

    manifest = Path(__file__).with_name("web.yaml").read_text().replace("IMAGE", kubernetes.worker_image)
    kubernetes.kubectl("apply", "-n", namespace, "-f", "-", input=manifest)
    kubernetes.kubectl("rollout", "status", "-n", namespace, "statefulset/web")
    first, second = (pod["spec"]["nodeName"] for pod in kubernetes.get("pods", "-n", namespace)["items"])
    (third,) = set(kubernetes.nodes) - {first, second}
    wait_for_nodes("http://web/common/nodes", first, second)
    wait_for_nodes("http://web-0.peers:8000/own/nodes", first)
    with kubernetes.forward("web", 80, namespace) as url:
        assert httpx.get(f"{url}/common/nodes").text == (kubernetes.find_volume("shared", namespace) / "nodes").read_text()

    kubernetes.kubectl("drain", first, "--pod-selector=app=web")
    wait_for_nodes("http://web-0.peers:8000/own/nodes", first, third)
    addresses = {pod["status"]["podIP"] for pod in kubernetes.get("pods", "-n", namespace)["items"]}
    assert set(read_in_pod("getent", "hosts", "peers")[::2]) == addresses

    kubernetes.kill_pod("web-0", namespace)
    wait_for_nodes("http://web-0.peers:8000/own/nodes", first, third, third)
    (container,) = kubernetes.get("pod", "web-0", "-n", namespace)["status"]["containerStatuses"]
    assert container["lastState"]["terminated"]["exitCode"] == 137
