"""The chart, as Helm renders it. tests/kubernetes/test_chart.py installs it."""

import re
import shutil
import subprocess
import tomllib
from base64 import b64decode
from functools import cache
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from orchestrator import settings

ROOT = Path(__file__).parents[2]
CHART = ROOT / "deploy/helm/keepstep"
HELM = shutil.which("helm") or shutil.which(ROOT / "build/helm/bin/helm") or ""
(GUIDES_VALUES,) = re.findall(r"```yaml\n(.*?)```", (ROOT / "deploy/kubernetes/README.md").read_text(), re.DOTALL)
RESTRICTED = "{podSecurity: restricted, workers: {cacheClass: fast}, networkPolicy: {workerEgress: [{ports: [{port: 443}]}]}}"
EXTERNAL = """
{existingSecret: own, rayAddress: "ray:6379", networkPolicy: {enabled: false}, storage: {url: "s3://a/b", credentialsSecret: s3},
 database: {url: "postgresql://a@b:5432/c"}, server: {envFrom: [{secretRef: {name: oidc}}]}}
"""
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not HELM, reason="helm is not installed; run .ci/install-programs")]
every_variant = pytest.mark.parametrize("values", ["", GUIDES_VALUES, RESTRICTED, EXTERNAL], ids=["default", "guide", "restricted", "own"])

Object = dict[str, Any]


def run_helm(values: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([HELM, "template", "ks", CHART, "--kube-version=1.29.0", "-f-"], input=values, capture_output=True, text=True)


@cache
def render(values: str) -> list[Object]:
    done = run_helm(values)
    assert done.returncode == 0, done.stderr
    return list(filter(None, yaml.safe_load_all(done.stdout)))


def of_kind(kind: str, values: str = "") -> dict[str, Object]:
    return {each["metadata"]["name"]: each for each in render(values) if each["kind"] == kind}


def pods(values: str = "") -> dict[str, Object]:
    return {name.split("-")[1]: each["spec"]["template"] for name, each in of_kind("StatefulSet", values).items()}


def containers(values: str = "") -> dict[str, Object]:
    return {container["name"]: container for pod in pods(values).values() for container in pod["spec"]["containers"]}


def secret_keys(container: Object) -> set[str]:
    return {key["key"] for each in container["env"] if (key := each.get("valueFrom", {}).get("secretKeyRef"))}


@pytest.mark.parametrize("version", ["1.29", pytest.param(kubernetes_validate.latest_version(), marks=pytest.mark.exhaustive)])
def test_all_objects_match_the_kubernetes_schemas(version: str) -> None:
    distinct = {str(each): each for values in (GUIDES_VALUES, RESTRICTED, EXTERNAL) for each in render(values)}
    for each in distinct.values():
        if each["kind"] != "ServiceMonitor":
            kubernetes_validate.validate(each, version, strict=True)


@every_variant
def test_no_raylet_gets_the_servers_secrets(values: str) -> None:
    found = containers(values)
    for name in ("ray", "worker"):
        assert secret_keys(found[name]) == {"auth_token"}
        assert found[name]["envFrom"] == ([{"secretRef": {"name": "s3"}}] if values == EXTERNAL else [])
        assert "state" not in [mount["name"] for mount in found[name]["volumeMounts"]]
    assert {pod["spec"]["automountServiceAccountToken"] for pod in pods(values).values()} == {False}


@every_variant
def test_all_volumes_exist(values: str) -> None:
    claims = set()
    for pod in (each["spec"] for each in pods(values).values()):
        assert {mount["name"] for each in pod["containers"] for mount in each["volumeMounts"]} == {each["name"] for each in pod["volumes"]}
        claims |= {each["persistentVolumeClaim"]["claimName"] for each in pod["volumes"] if "persistentVolumeClaim" in each}
    assert claims == set(of_kind("PersistentVolumeClaim", values))


def test_restricted_pods_have_no_privileges() -> None:
    for pod in pods(RESTRICTED).values():
        for container in pod["spec"]["containers"]:
            context = pod["spec"]["securityContext"] | container["securityContext"]
            assert (context["runAsNonRoot"], context["allowPrivilegeEscalation"]) == (True, False)
            assert (context["capabilities"], context["seccompProfile"]) == ({"drop": ["ALL"]}, {"type": "RuntimeDefault"})


def test_the_server_accepts_its_settings(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    secrets = of_kind("Secret", GUIDES_VALUES)["ks-secrets"]["data"]
    for each in containers(GUIDES_VALUES)["server"]["env"]:
        value = each["value"] if "value" in each else b64decode(secrets[each["valueFrom"]["secretKeyRef"]["key"]]).decode()
        monkeypatch.setenv(each["name"], value)
    loaded = settings.load_server_settings(tmp_path)
    assert None not in (loaded.token, loaded.secrets_key)
    assert loaded.isolate_admins
    assert (loaded.storage, loaded.keep_days, loaded.public_url) == ("/storage/keepstep", 90, "https://keepstep.example.com")
    assert (loaded.ray_address, loaded.database_url) == ("ks-server-0:6379", "postgresql://keepstep@ks-database/keepstep")
    ports = {name: service["spec"]["ports"][0]["port"] for name, service in of_kind("Service").items()}
    assert ports == {"ks": loaded.port, "ks-server-0": 6379, "ks-database": 5432}


@pytest.mark.parametrize("values", [RESTRICTED, "storage: {url: 's3://a/b'}", "server: {env: {KEEPSTEP_ISOLATE_ADMINS: false}}"])
def test_some_values_turn_off_the_isolation_of_admin_jobs(values: str) -> None:
    assert {"name": "KEEPSTEP_ISOLATE_ADMINS", "value": "false"} in containers(values)["server"]["env"]


def test_data_and_its_secret_outlive_the_release() -> None:
    kept = {each["metadata"]["name"] for each in render("") if each["metadata"].get("annotations") == {"helm.sh/resource-policy": "keep"}}
    assert kept == {"ks-secrets", "ks-storage", "ks-database"}
    assert not of_kind("Secret", EXTERNAL)


def test_the_chart_and_its_images_have_the_version_of_the_package() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["version"] == version
    assert [containers()[name]["image"] for name in ("server", "worker")] == [f"keepstep-server:{version}", f"keepstep-worker:{version}"]


def test_only_a_new_image_replaces_all_workers_at_once() -> None:
    assert of_kind("StatefulSet", "image: {tag: next}").keys() & of_kind("StatefulSet").keys() == {"ks-server", "ks-database"}
    assert of_kind("StatefulSet", "workers: {replicas: 9}").keys() == of_kind("StatefulSet").keys()
    assert pods("workers: {replicas: 9}") == pods()  # so scaling restarts nothing


def test_only_workers_get_gpus_and_rdma() -> None:
    found = containers(GUIDES_VALUES)
    devices = {(name, limit.split("/")[0]) for name, each in found.items() for limit in each["resources"]["limits"] if "/" in limit}
    assert devices == {("worker", "nvidia.com"), ("worker", "rdma")}
    worker = found["worker"]
    assert worker["image"].startswith("keepstep-gpu:")
    env = {each["name"]: each.get("value", "") for each in worker["env"]}
    check = subprocess.run(["prlimit", "--memlock=4096", *worker["command"]], env=env, capture_output=True, text=True, timeout=60)
    assert (check.returncode, "pods get 4 KiB" in check.stdout) == (1, True)


def test_only_workers_get_the_runtime_class() -> None:
    classes = {name: pod["spec"].get("runtimeClassName") for name, pod in pods("workers: {runtimeClass: nvidia}").items()}
    assert classes == {"worker": "nvidia", "server": None, "database": None}


def test_a_container_may_open_as_many_files_as_its_runtime_allows(tmp_path: Path) -> None:
    for name, body in {"keepstep": "ulimit -n", "find": "", "chmod": ""}.items():  # as root, the last two would change this machine
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    command = ["prlimit", "--nofile=256:1024", *containers()["ray"]["command"], "head"]
    assert subprocess.check_output(command, env={"PATH": f"{tmp_path}:/usr/bin:/bin"}, text=True) == "1024\n"


def test_kubernetes_expands_nothing_in_the_start_script() -> None:
    assert re.findall(r"\$[$(]", " ".join(containers()["worker"]["command"])) == []


def test_network_policies_open_only_the_api_port_to_other_pods() -> None:
    selectors = {name: {"podSelector": {"matchLabels": pod["metadata"]["labels"]}} for name, pod in pods().items()}
    policies = {name.removeprefix("ks-"): each["spec"] for name, each in of_kind("NetworkPolicy", GUIDES_VALUES).items()}
    assert {name: {"podSelector": policy["podSelector"]} for name, policy in policies.items()} == selectors
    members, *others = policies["server"]["ingress"]
    assert policies["worker"]["ingress"] == [members] == [{"from": [selectors["server"], selectors["worker"]]}]
    assert policies["database"]["ingress"] == [{"from": [selectors["server"]]}]
    assert [rule["ports"] for rule in others] == [[{"port": 8765}]] * 2


@pytest.mark.parametrize(
    ("values", "remedy"),
    [
        ("workers: {replica: 3}", "replica"),
        ("podSecurity: privileged", "baseline"),
        ("workers: {memoryGb: 8}", "Set workers.memoryGb above"),
        ("storage: {url: 's3://a', class: nfs}", "Remove storage.existingClaim"),
        ("database: {url: 'postgresql://a:secret@b/c'}", "Move it to database.passwordSecret"),
        ("database: {url: 'postgresql://a@b/c'}", "Set database.passwordSecret"),
        ("ingress: {host: a.example.com}", "networkPolicy.apiNamespaces"),
        ("rayAddress: 'ray:6379'", "existingSecret"),
    ],
)
def test_bad_values_are_refused(values: str, remedy: str) -> None:
    done = run_helm(values)
    assert done.returncode == 1
    assert remedy in done.stderr
