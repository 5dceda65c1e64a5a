"""What tests can do with the running cluster. The fixture ``kubernetes`` is a ``Kubernetes``."""

import json
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from tests.kubernetes import images
from tests.kubernetes.image_import import import_images
from tests.kubernetes.relay import relay_port
from tests.kubernetes.tools import CACHE, ROOT, tool_environment

STATE = CACHE / "state"
NODES = ("node-1", "node-2", "node-3")


def cluster_environment() -> dict[str, str]:
    folders = dict.fromkeys(("KUBECACHEDIR", "HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME"), f"{STATE}/clients")
    return tool_environment() | folders | {"KUBECONFIG": f"{STATE}/kubeconfig.yaml"}


class Kubernetes:
    """Three nodes without a way out of their network. Each offers all cores and memory of the machine.

    The images are on all nodes. Each claim gets a new volume, whatever its class and access mode. Network policies are not enforced.
    """

    nodes = NODES
    server_image = images.SERVER
    worker_image = images.WORKER
    postgres_image = images.POSTGRES

    def __init__(self, init_pid: int) -> None:
        self.init_pid = init_pid

    def enter(self, *command: str | Path) -> list[str]:
        """Return a command line that runs beside the nodes, in the repository. It sees our files, and the cluster's DNS and processes."""
        return ["nsenter", f"--target={self.init_pid}", "--net", "--mount", "--pid", "env", f"--chdir={ROOT}", *map(str, command)]

    def run(
        self, *command: str | Path, input: str = "", env: dict[str, str] | None = None, check: bool = True, timeout: float = 900
    ) -> str:
        """Run a command beside the nodes, and return its standard output."""
        environment = cluster_environment() | (env or {})
        done = subprocess.run(self.enter(*command), input=input, env=environment, capture_output=True, text=True, timeout=timeout)
        if check and done.returncode != 0:
            raise AssertionError(f"{shlex.join(map(str, command))} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def kubectl(self, *arguments: str | Path, **options: Any) -> str:
        return self.run("kubectl", *arguments, **options)

    def helm(self, *arguments: str | Path, **options: Any) -> str:
        return self.run("helm", *arguments, **options)

    def get(self, *arguments: str) -> Any:
        """Return the parsed answer of ``kubectl get``."""
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def ctr(self, node: str, *arguments: str | Path) -> str:
        """Talk to the containerd of a node."""
        return self.run("ctr", f"--address=/run/{node}.sock", "--namespace=k8s.io", *arguments)

    def load_images(self) -> None:
        """Give all nodes the images of the last build."""
        for node in self.nodes:
            import_images(partial(self.ctr, node))

    def kill_pod(self, name: str, namespace: str = "default") -> None:
        """Send SIGKILL to a pod's containers, which the kubelet then restarts. Even a forced ``kubectl delete`` sends SIGTERM first."""
        pod = self.get("pod", name, f"--namespace={namespace}")
        for container in pod["status"]["containerStatuses"]:
            self.ctr(pod["spec"]["nodeName"], "tasks", "kill", "--signal=SIGKILL", container["containerID"].removeprefix("containerd://"))

    def find_volume(self, claim: str, namespace: str = "default") -> Path:
        """Return the folder behind a claim."""
        return STATE / "volumes" / self.get("pvc", claim, f"--namespace={namespace}")["spec"]["volumeName"]

    @contextmanager
    def forward(self, service: str, port: int, namespace: str = "default") -> Iterator[str]:
        """Yield a URL on our loopback that leads to a service. Unlike ``kubectl port-forward``, it outlives the pods."""
        address = self.get("service", service, f"--namespace={namespace}")["spec"]["clusterIP"]
        with relay_port(Path(f"/proc/{self.init_pid}/ns/net"), (address, port)) as local_port:
            yield f"http://127.0.0.1:{local_port}"
