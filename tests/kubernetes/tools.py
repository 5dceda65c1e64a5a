"""Fetch the programs of a Kubernetes cluster into a folder. Nothing is installed on the machine."""

import os
import platform
import shutil
import subprocess
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("KEEPSTEP_TEST_KUBERNETES", ROOT / "build/kubernetes")).resolve()
CONDA = CACHE / "conda"
DEB = CACHE / "deb"

CONDA_PACKAGES = ("kubernetes-server=1.34", "kubernetes-node=1.34", "kubernetes-client=1.34", "kubernetes-helm", "etcd")
DEB_PACKAGES = ("catatonit", "containerd", "containernetworking-plugins", "debootstrap", "dnsmasq-base", "nftables", "runc")


def find_obstacle() -> str | None:
    """Return why this machine cannot fetch the tools and build images, or None."""
    if os.geteuid() != 0:
        return "needs root"
    for program in ("apt-get", "ip", "micromamba", "nsenter", "podman", "setpriv", "unshare"):
        if shutil.which(program) is None:
            return f"{program} is not installed"
    if subprocess.run(["unshare", "--mount", "--net", "--cgroup", "true"], capture_output=True).returncode != 0:
        return "this machine allows no new namespaces"
    return None


def fetch_tools() -> None:
    CACHE.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as scratch:  # so that a broken download never looks complete
        if not DEB.exists():
            Path(scratch, "partial").mkdir()
            download = ["apt-get", "install", "-qq", "--download-only", "--reinstall", "--no-install-recommends"]
            subprocess.run([*download, "-o", f"Dir::Cache::archives={scratch}", "-o", "Debug::NoLocking=1", *DEB_PACKAGES], check=True)
            for package in Path(scratch).glob("*.deb"):
                subprocess.run(["dpkg", "--extract", package, f"{scratch}/deb"], check=True)
            Path(scratch, "deb").rename(DEB)
        if not CONDA.exists():
            create = ["micromamba", "create", "-qy", "-r", f"{scratch}/mamba", "-p", f"{scratch}/conda", "-c", "conda-forge"]
            subprocess.run([*create, *CONDA_PACKAGES], check=True)
            Path(scratch, "conda").rename(CONDA)


def tool_environment() -> dict[str, str]:
    return os.environ | {
        "PATH": f"{CONDA}/bin:{DEB}/usr/bin:{DEB}/usr/sbin:{os.environ['PATH']}",
        "LD_LIBRARY_PATH": f"{DEB}/usr/lib/{platform.machine()}-linux-gnu",
        "DEBOOTSTRAP_DIR": f"{DEB}/usr/share/debootstrap",
    }
