"""The main process inside the cluster's namespaces. It starts the control plane and the nodes, and then serves DNS and volumes."""

import os
import resource
import secrets
import shutil
import ssl
import subprocess
import time
from functools import partial
from pathlib import Path
from string import Template
from typing import Any

import httpx
import trustme
import yaml

from tests.kubernetes import addons, cgroups
from tests.kubernetes.cluster import NODES, STATE
from tests.kubernetes.image_import import import_images
from tests.kubernetes.images import PAUSE
from tests.kubernetes.lifetime import LOGS, READY
from tests.kubernetes.tools import CACHE, DEB
from tests.machine_speed import stretch_by_load

CONFIG = Path(__file__).with_name("config")
UNPACKED = CACHE / "unpacked"
CONTROL_PLANE = "10.88.0.254"  # node N is 10.88.0.N, and its pods are in 10.88.N.0/24
START_S = 180

daemons: dict[str, subprocess.Popen[bytes]] = {}


def main() -> None:
    assert (os.getppid(), os.getpid()) == (1, 2), "this would change the machine. Use `python -m tests.kubernetes up`"
    os.chdir(STATE)
    render("resolv.conf")
    run("bash", CONFIG / "mount-cgroups.sh")
    run("bash", CONFIG / "isolate.sh", CONTROL_PLANE)
    unpack_images()
    api = create_credentials()
    start_control_plane()
    for number, node in enumerate(NODES, 1):
        start_node(node, number)
    wait_for("kubectl", "wait", "node", *NODES, "--for=condition=Ready", "--timeout=0")
    wait_for("kubectl", "get", "serviceaccount", "default")
    start("kube-proxy", "kube-proxy", *read_flags("kube-proxy"))  # one serves all nodes, because they share a network
    Path("hosts").mkdir()
    start("dnsmasq", "dnsmasq", "--no-daemon", f"--conf-file={render('dnsmasq.conf')}")
    READY.touch()
    while True:
        check_daemons()
        try:
            addons.publish_names(api, STATE / "hosts/cluster")
            addons.provision_volumes(api, STATE / "volumes")
        except httpx.HTTPError as error:
            print(f"Kubernetes did not answer, trying again: {error}", flush=True)
        time.sleep(0.5)


def unpack_images() -> None:
    """Update the containerd folder that outlives clusters. Each node starts with a copy."""
    start("unpacker", "containerd", f"--config={CONFIG}/unpacker.toml", f"--root={UNPACKED}")
    wait_for("ctr", "version")
    ctr = partial(run, "ctr", "--namespace=k8s.io")
    try:
        import_images(ctr)
    except subprocess.CalledProcessError:
        # "parent snapshot does not exist": probably containerd collects the old image's layers while the new one unpacks on them.
        import_images(ctr)
    unpacker = daemons.pop("unpacker")
    unpacker.terminate()
    unpacker.wait()


def create_credentials() -> httpx.Client:
    authority = trustme.CA()
    authority.cert_pem.write_to_path("ca.pem")
    authority.issue_cert(CONTROL_PLANE, "10.89.0.1", "kubernetes.default.svc").private_key_and_cert_chain_pem.write_to_path("server.pem")
    token = secrets.token_hex()
    Path("tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    render("kubeconfig.yaml", token=token)
    trust = ssl.create_default_context(cafile="ca.pem")
    headers = {"Authorization": f"Bearer {token}"}
    return httpx.Client(base_url=f"https://{CONTROL_PLANE}:6443", headers=headers, verify=trust, timeout=60, trust_env=False)


def start_control_plane() -> None:
    for program in ("etcd", "kube-apiserver"):
        start(program, program, *read_flags(program))
    wait_for("kubectl", "get", "--raw=/readyz")
    for program in ("kube-controller-manager", "kube-scheduler"):
        start(program, program, *read_flags(program))


def start_node(node: str, number: int) -> None:
    folder = STATE / node
    (folder / "lib").mkdir(parents=True)
    (LOGS / node).mkdir()
    run("cp", "--archive", "--link", UNPACKED, folder / "lib/containerd")
    for database in folder.glob("lib/containerd/*/*.db"):  # the only files that containerd changes in place
        Path(shutil.copy(database, folder)).replace(database)
    address = f"10.88.0.{number}"
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    for name in ("containerd.toml", "kubelet.yaml", "pods.conflist"):
        render(name, folder, node=node, number=number, address=address, open_files=open_files)
    groups = cgroups.create_groups(node)
    command = ["unshare", "--mount", "--uts", "--cgroup", "bash", CONFIG / "node.sh", node, address, LOGS / node]
    start(node, *command, cwd=folder, preexec_fn=lambda: cgroups.join_groups(groups))


def render(name: str, folder: Path = STATE, **values: object) -> Path:
    template = Template((CONFIG / name).read_text())
    (folder / name).write_text(template.substitute(values, state=STATE, deb=DEB, pause=PAUSE, control_plane=CONTROL_PLANE))
    return folder / name


def read_flags(program: str) -> list[str]:
    flags = yaml.safe_load(render("flags.yaml").read_text())[program]
    return [f"--{name}={value}" for name, value in flags.items()]


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True)


def start(name: str, *command: str | Path, **options: Any) -> None:
    with (LOGS / f"{name}.log").open("w") as log:
        daemons[name] = subprocess.Popen(command, stdout=log, stderr=log, **options)


def check_daemons() -> None:
    for name, daemon in daemons.items():
        assert daemon.poll() is None, f"{name} ended. See {LOGS}/{name}.log"


def wait_for(*command: str) -> None:
    began = time.monotonic()
    while (done := subprocess.run(command, capture_output=True)).returncode != 0:
        check_daemons()
        assert time.monotonic() - began < stretch_by_load(START_S), done
        time.sleep(1)


if __name__ == "__main__":
    main()
