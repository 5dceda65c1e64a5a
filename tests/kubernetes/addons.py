"""Stand-ins for CoreDNS and a storage class, whose images would need a registry."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx

ANY_NODE = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}}


def publish_names(api: httpx.Client, hosts: Path) -> None:
    """Update the hosts file that dnsmasq watches."""
    text = "".join(f"{address} {name}.svc.cluster.local\n" for address, name in _list_records(api))
    if not hosts.exists() or hosts.read_text() != text:
        draft = hosts.with_name(".draft")  # dnsmasq ignores hidden files
        draft.write_text(text)
        draft.replace(hosts)


def _list_records(api: httpx.Client) -> Iterator[tuple[str, str]]:
    for service in _list(api, "/api/v1/services"):
        address = service["spec"].get("clusterIP", "None")
        if address != "None":
            yield address, "{name}.{namespace}".format(**service["metadata"])
    for headless in _list(api, "/apis/discovery.k8s.io/v1/endpointslices?labelSelector=service.kubernetes.io/headless"):
        metadata = headless["metadata"]
        name = f"{metadata['labels']['kubernetes.io/service-name']}.{metadata['namespace']}"
        for endpoint in headless["endpoints"] or []:
            if endpoint["conditions"]["ready"]:  # always true with publishNotReadyAddresses
                if "hostname" in endpoint:
                    yield endpoint["addresses"][0], f"{endpoint['hostname']}.{name}"
                yield endpoint["addresses"][0], name


def provision_volumes(api: httpx.Client, volumes: Path) -> None:
    """Give each new claim an empty folder that all nodes reach."""
    for claim in _list(api, "/api/v1/persistentvolumeclaims"):
        if "volumeName" in claim["spec"]:
            continue
        folder = volumes / claim["metadata"]["uid"]
        folder.mkdir(parents=True, exist_ok=True)
        spec = {
            "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
            "capacity": claim["spec"]["resources"]["requests"],
            "accessModes": claim["spec"]["accessModes"],
            "storageClassName": claim["spec"].get("storageClassName"),
        }
        if "ReadWriteMany" in spec["accessModes"]:  # like NFS: open to all, and fsGroup does nothing
            folder.chmod(0o777)
            spec |= {"hostPath": {"path": str(folder)}}
        else:  # like a disk: it belongs to root, unless the pod has an fsGroup
            spec |= {"local": {"path": str(folder)}, "nodeAffinity": ANY_NODE}
        answer = api.post("/api/v1/persistentvolumes", json={"metadata": {"name": folder.name}, "spec": spec})
        if answer.status_code != httpx.codes.CONFLICT:  # it exists, but is not bound yet
            answer.raise_for_status()


def _list(api: httpx.Client, path: str) -> list[Any]:
    return api.get(path).raise_for_status().json()["items"] or []
