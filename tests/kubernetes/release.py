"""An installation of the chart, with the helpers of the cluster tests."""

import json
import uuid
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx

from tests.cluster.conftest import Server, wait_for
from tests.kubernetes.cluster import Kubernetes
from tests.kubernetes.images import REGISTRY

SERVER_POD = "keepstep-server-0"
MEMORY_GB = 3
WAIT_S = 300


class Release(Server):
    """``standard``: the Pod Security Standard of the chart, which its namespace enforces. ``folder`` gets the logs."""

    def __init__(self, cluster: Kubernetes, folder: Path, standard: str, workers: int) -> None:
        super().__init__(folder, nodes=workers)
        self.cluster = cluster
        self.namespace = f"{standard}-{uuid.uuid4().hex[:6]}"
        self.values: dict[str, Any] = {
            "image": {"registry": REGISTRY},
            "podSecurity": standard,
            "workers": {"replicas": workers, "cpus": 1, "memoryGb": MEMORY_GB, "sharedMemoryGb": 1, "cacheGb": 1},
        }

    def kubectl(self, *arguments: str, **options: Any) -> str:
        return self.cluster.kubectl("-n", self.namespace, *arguments, **options)

    def helm(self, verb: str, *options: str) -> None:
        self.cluster.helm(verb, "keepstep", "deploy/helm/keepstep", "-n", self.namespace, "-f-", *options, input=json.dumps(self.values))

    def read_secrets(self) -> dict[str, str]:
        data = self.cluster.get("secret", "keepstep-secrets", "-n", self.namespace)["data"]
        return {name: b64decode(value).decode() for name, value in data.items()}

    def list_workers(self) -> dict[str, str]:
        """Return the name of each machine's worker pod."""
        pods = self.cluster.get("pods", "-n", self.namespace, "-l", "app.kubernetes.io/component=worker")["items"]
        return {pod["spec"].get("nodeName"): pod["metadata"]["name"] for pod in pods}

    def destroy_pod(self, name: str) -> None:
        """End a pod without warning. Its successor has a new address and empty memory."""
        self.cluster.kill_pod(name, self.namespace)
        self.kubectl("delete", "pod", name, "--grace-period=1")

    def get(self, path: str, **params: Any) -> Any:
        """Wait for a server or a database that restarts."""

        def ask() -> httpx.Response | None:
            with suppress(httpx.TransportError):
                response = self.http.get(f"/api/v1{path}", params=params)
                return None if response.status_code == 503 else response
            return None

        return wait_for(f"an answer to {path}", ask, WAIT_S).raise_for_status().json()

    @contextmanager
    def connected(self) -> Iterator[None]:
        headers = {"Authorization": f"Bearer {self.read_secrets()['KEEPSTEP_TOKEN']}"}
        self.storage = self.cluster.find_volume("keepstep-storage", self.namespace) / "keepstep"
        with self.cluster.forward("keepstep", 8765, self.namespace) as url, httpx.Client(base_url=url, headers=headers, timeout=30) as http:
            self.http = http
            self.get("/jobs")  # a service leads to its pod only a moment after that is ready
            yield

    def save_logs(self) -> None:
        texts = [self.kubectl("get", "pods,events", "-o", "wide")]
        texts.append(self.kubectl("logs", "-l", "app.kubernetes.io/name", "--all-containers", "--prefix", "--tail=200", check=False))
        (self.state_dir / "pods.log").write_text("\n".join(texts))


@contextmanager
def installed(cluster: Kubernetes, folder: Path, standard: str, workers: int) -> Iterator[Release]:
    release = Release(cluster, folder, standard, workers)
    cluster.kubectl("create", "namespace", release.namespace)
    try:
        cluster.kubectl("label", "namespace", release.namespace, f"pod-security.kubernetes.io/enforce={standard}")
        release.helm("install", "--wait", "--timeout=10m")
        yield release
    finally:
        release.save_logs()
        release.kubectl("delete", "statefulsets,pods", "--all", "--grace-period=1", "--ignore-not-found")
        cluster.kubectl("delete", "namespace", release.namespace, "--wait=false")
        cluster.kubectl("uncordon", *cluster.nodes)
