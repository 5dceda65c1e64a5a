"""The manifests of deploy/kubernetes, as kustomize renders them. The commands of its README are part of that."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tomllib
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent
from typing import Any

import httpx
import jsonschema
import kubernetes_validate
import pytest
import yaml

from api.cli.commands.server import RECONCILER_PORT
from api.server.routes import health
from orchestrator import settings

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "deploy/kubernetes"
OLDEST, NEWEST = "1.29", kubernetes_validate.latest_version()  # the README names the oldest
KUBERAY_CRD = "https://raw.githubusercontent.com/ray-project/kuberay/v1.6.2/ray-operator/config/crd/bases/ray.io_rayclusters.yaml"

Object = dict[str, Any]


@pytest.fixture(scope="module", params=["volume", "s3", "gpu"])
def objects(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[Object]:
    """What `kubectl apply -k` sends after the README's commands have run."""
    if shutil.which("kubectl") is None:
        pytest.skip("kubectl is not installed")
    folder = tmp_path_factory.mktemp(request.param) / "kubernetes"
    shutil.copytree(FOLDER, folder, ignore=shutil.ignore_patterns("secrets.env"))
    secrets, gpu, s3 = map(dedent, re.findall(r"```sh\n(.*?) *```", (FOLDER / "README.md").read_text(), re.DOTALL))
    subprocess.run(["bash", "-ec", secrets + {"gpu": gpu, "s3": s3}.get(request.param, "")], cwd=folder, check=True)
    rendered = subprocess.run(["kubectl", "kustomize", folder], capture_output=True, text=True)
    assert rendered.returncode == 0, rendered.stderr
    return list(yaml.safe_load_all(rendered.stdout))


def of_kind(objects: list[Object], kind: str) -> dict[str, Object]:
    return {each["metadata"]["name"]: each for each in objects if each["kind"] == kind}


def pods(objects: list[Object]) -> dict[str, Object]:
    """Pod templates by name."""
    ray = of_kind(objects, "RayCluster")["ray"]["spec"]
    found = {group["groupName"]: group["template"] for group in ray["workerGroupSpecs"]} | {"head": ray["headGroupSpec"]["template"]}
    workloads = of_kind(objects, "Deployment") | of_kind(objects, "StatefulSet")
    return found | {name: workload["spec"]["template"] for name, workload in workloads.items()}


def containers(objects: list[Object]) -> Iterator[tuple[str, Object]]:
    for name, pod in pods(objects).items():
        for container in pod["spec"].get("initContainers", []) + pod["spec"]["containers"]:
            yield f"{name}/{container['name']}", container


def variables(objects: list[Object]) -> dict[str, str]:
    """The environment of a server."""
    (found,) = of_kind(objects, "ConfigMap").values()
    return found["data"] | {name: b64decode(value).decode() for name, value in of_kind(objects, "Secret")["keepstep"]["data"].items()}


@pytest.mark.slow
@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_schemas(objects: list[Object], version: str) -> None:
    for each in objects:
        if each["kind"] != "RayCluster":
            kubernetes_validate.validate(each, version, strict=True)
    for pod in pods(objects).values():
        kubernetes_validate.validate({"apiVersion": "v1", "kind": "Pod", **pod}, version, strict=True)


def test_schema_of_ray_cluster(objects: list[Object]) -> None:
    """KUBERAY_CRD: a file to read instead of the one on GitHub."""
    if path := os.environ.get("KUBERAY_CRD"):
        text = Path(path).read_text()
    else:
        try:
            text = httpx.get(KUBERAY_CRD, timeout=5).raise_for_status().text
        except httpx.HTTPError as error:
            pytest.skip(f"KubeRay's schema cannot be downloaded: {error}")
    versions = yaml.load(text, yaml.CSafeLoader)["spec"]["versions"]
    (schema,) = [each["schema"]["openAPIV3Schema"] for each in versions if each["name"] == "v1"]
    jsonschema.validate(of_kind(objects, "RayCluster")["ray"], closed(schema))


def closed(schema: Any) -> Any:
    """Return the schema without the freedom to add fields. Kubernetes would drop a misspelled one silently."""
    if isinstance(schema, list):
        return [closed(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    only_known = {"additionalProperties": False} if isinstance(schema.get("properties"), dict) else {}
    return {name: closed(value) for name, value in schema.items()} | only_known


def test_no_pod_has_privileges(objects: list[Object]) -> None:
    for name, pod in pods(objects).items():
        context = pod["spec"]["securityContext"]
        assert context["runAsNonRoot"], name
        assert context["runAsUser"] > 0, name
        assert context["seccompProfile"] == {"type": "RuntimeDefault"}, name
        assert pod["spec"]["serviceAccountName"] == "keepstep", name
    for name, container in containers(objects):
        assert container["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}, name
    assert of_kind(objects, "ServiceAccount")["keepstep"]["automountServiceAccountToken"] is False
    assert not [each for each in objects if each["apiVersion"].startswith("rbac")]


def test_versions(objects: list[Object]) -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    targets = re.findall(r"^FROM .* AS (\w+)", (ROOT / "deploy/containers/Dockerfile").read_text(), re.MULTILINE)
    for name, container in containers(objects):
        image, tag = container["image"].split(":")
        if image.startswith("keepstep-"):
            assert (image.removeprefix("keepstep-") in targets, tag) == (True, version), name
        else:
            assert re.match(r"\d+\.\d+", tag), name
    assert f"\nray=={of_kind(objects, 'RayCluster')['ray']['spec']['rayVersion']}\n" in (ROOT / "constraints.txt").read_text()


def test_settings(objects: list[Object], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    values = variables(objects)
    used = {name for name in values if name.startswith("KEEPSTEP_")}
    assert {name.removeprefix("KEEPSTEP_").lower() for name in used} <= settings.Settings.model_fields.keys()
    for name in used:
        monkeypatch.setenv(name, values[name])
    loaded = settings.load(tmp_path)
    assert values.keys() - used == {"RAY_AUTH_MODE", "PGPASSWORD", "auth_token"}
    assert loaded.port == settings.Settings.model_fields["port"].default
    assert loaded.ray_address == "ray-head-svc:6379"  # KubeRay's names
    assert loaded.database_url.split("@")[1].split("/")[0] in of_kind(objects, "Service")
    for name in ("api", "reconciler"):  # a service named `keepstep` would set KEEPSTEP_PORT to a URL
        assert pods(objects)[name]["spec"]["enableServiceLinks"] is False


def test_ports_and_probes(objects: list[Object]) -> None:
    from ray._private.ray_constants import DEFAULT_DASHBOARD_AGENT_LISTEN_PORT
    from ray.dashboard.http_server_agent import PUBLIC_EXACT_PATHS

    api = settings.Settings.model_fields["port"].default
    served = {("api/keepstep", api), ("reconciler/keepstep", RECONCILER_PORT)}
    known = {(name, port, route.path) for name, port in served for route in health.router.routes}  # type: ignore[attr-defined]
    known |= {(f"{name}/ray", DEFAULT_DASHBOARD_AGENT_LISTEN_PORT, path) for name in ("api", "reconciler") for path in PUBLIC_EXACT_PATHS}
    used = [
        (name, probe["httpGet"]["port"], probe["httpGet"]["path"])
        for name, container in containers(objects)
        for kind, probe in container.items()
        if kind.endswith("Probe") and "httpGet" in probe
    ]
    assert len(used) == 6
    assert set(used) <= known
    assert of_kind(objects, "Service")["api"]["spec"]["ports"] == [{"port": api}]
    assert of_kind(objects, "NetworkPolicy")["api"]["spec"]["ingress"][0]["ports"] == [{"port": api}]


@pytest.mark.parametrize("name", ["api", "reconciler"])
def test_servers_are_ray_nodes(objects: list[Object], name: str) -> None:
    """Ray finds the node of a server among its processes, and talks to it through sockets in its temporary folder."""
    pod = pods(objects)[name]["spec"]
    (ray,) = [each for each in pod["initContainers"] if each["name"] == "ray"]
    (server,) = pod["containers"]
    assert pod["shareProcessNamespace"]
    assert ray["restartPolicy"] == "Always"
    assert "--num-cpus=0" in ray["command"]
    assert {"name": "ray", "mountPath": "/tmp/ray"} in ray["volumeMounts"]
    assert {"name": "ray", "mountPath": "/tmp/ray"} in server["volumeMounts"]


def test_storage(objects: list[Object]) -> None:
    url = variables(objects)["KEEPSTEP_STORAGE"]
    for name, container in containers(objects):
        if name in ("head/ray-head", "default/ray-worker", "api/keepstep", "reconciler/keepstep"):
            (mount,) = [each["mountPath"] for each in container["volumeMounts"] if each["name"] == "storage"]
            assert mount == ("/home/keepstep/.aws" if url.startswith("s3:") else str(Path(url).parent)), name
    claimed = {each["persistentVolumeClaim"]["claimName"] for pod in pods(objects).values() for each in pod["spec"].get("volumes", [])
               if "persistentVolumeClaim" in each}  # fmt: skip
    assert claimed == set(of_kind(objects, "PersistentVolumeClaim"))


@pytest.mark.parametrize("objects", ["gpu"], indirect=True)
def test_only_workers_get_gpus_and_rdma(objects: list[Object]) -> None:
    limits = {name: container.get("resources", {}).get("limits", {}) for name, container in containers(objects)}
    devices = {(name, resource.split("/")[0]) for name in limits for resource in limits[name] if "/" in resource}
    assert devices == {("default/ray-worker", "nvidia.com"), ("default/ray-worker", "rdma")}
    worker = pods(objects)["default"]["spec"]
    shared = int(worker["volumes"][1]["emptyDir"]["sizeLimit"].removesuffix("Gi"))
    assert 8 * 42 <= shared < int(limits["default/ray-worker"]["memory"].removesuffix("Gi"))  # the README's example
    assert worker["containers"][0]["image"].startswith("keepstep-gpu:")
    check = subprocess.run(["prlimit", "--memlock=4096", *worker["initContainers"][0]["command"]], capture_output=True, text=True)
    assert (check.returncode, "pods get 4 KiB" in check.stdout) == (1, True)


def test_only_members_reach_ranks(objects: list[Object]) -> None:
    policies = [policy["spec"] for policy in of_kind(objects, "NetworkPolicy").values()]
    for name, pod in pods(objects).items():
        assert [policy for policy in policies if selects(policy["podSelector"], pod)], name
    for policy in policies:
        if selects(policy["podSelector"], pods(objects)["default"]):
            assert policy["ingress"] == [{"from": [{"podSelector": policy["podSelector"]}]}]
            assert not selects(policy["podSelector"], pods(objects)["database"])


def selects(selector: Object, pod: Object) -> bool:
    labels, wanted = pod["metadata"]["labels"], selector.get("matchExpressions", [])
    assert all(each["operator"] == "In" for each in wanted)
    return selector.get("matchLabels", {}).items() <= labels.items() and all(labels.get(each["key"]) in each["values"] for each in wanted)
