"""Build KeepStep's images from this checkout with Podman, in a storage of their own."""

import ast
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import yaml

from tests.kubernetes.tools import CACHE, DEB, ROOT, tool_environment

DOCKERFILE = ROOT / "deploy/containers/Dockerfile"
STAND_INS = Path(__file__).with_name("stand_ins")
LAYOUT = CACHE / "oci"

REGISTRY = "localhost"
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
SERVER = f"{REGISTRY}/keepstep-server:{VERSION}"
WORKER = f"{REGISTRY}/keepstep-worker:{VERSION}"
POSTGRES = yaml.safe_load((ROOT / "deploy/helm/keepstep/values.yaml").read_text())["database"]["image"]
PYTHON = "docker.io/library/" + re.findall(r"^FROM (python:\S+)", DOCKERFILE.read_text(), re.MULTILINE)[0]
PAUSE = "registry.k8s.io/pause:3.10"
CLUSTER_IMAGES = (PAUSE, POSTGRES, SERVER, WORKER)

PIP_SETTINGS = ("index-url", "extra-index-url", "find-links", "cert", "trusted-host", "proxy", "timeout", "default-timeout")


class PodmanError(Exception):
    pass


def podman(*arguments: str | Path) -> str:
    """Run Podman and return its output. Its mounts and locks vanish with it, so only one may run at a time."""
    private = ["flock", CACHE / "podman.lock", "unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "-"]
    folders = [f"--root={CACHE}/layers", "--runroot=/dev/shm/run", "--tmpdir=/dev/shm/tmp", "--network-config-dir=/dev/shm"]
    options = ["--storage-driver=overlay", "--cgroup-manager=cgroupfs", "--events-backend=none"]
    done = subprocess.run([*private, "podman", *folders, *options, *arguments], capture_output=True, text=True)
    if done.returncode != 0:
        raise PodmanError(done.stdout[-3000:] + done.stderr[-3000:])
    return done.stdout


def build_images() -> None:
    """Bring all images of the cluster up to date in ``LAYOUT``. Unchanged layers are neither built nor written again."""
    provide_public_image(PYTHON, stand_in="python")
    provide_public_image(PAUSE, stand_in="pause")
    provide_public_image(POSTGRES, stand_in="postgres")
    build_target("server", SERVER)
    build_target("worker", WORKER)
    for image in CLUSTER_IMAGES:
        podman("save", "--format=oci-dir", "--uncompressed", "--output", LAYOUT, image)


def build_target(target: str, name: str, context: Path = ROOT) -> None:
    _build(target, name, f"--file={DOCKERFILE}", f"--ignorefile={DOCKERFILE}.dockerignore", *_mount_pip_settings(), context)


def provide_public_image(name: str, stand_in: str) -> None:
    if podman("images", "--quiet", f"--filter=reference={name}"):
        return
    try:
        podman("pull", name)
    except PodmanError:
        print(f"Cannot pull {name}. Building a stand-in.", flush=True)
        contexts = {"debian": _bootstrap_debian(), "interpreter": _fetch_python(), "programs": DEB / "usr/bin"}
        _build(stand_in, name, *(f"--build-context={context}={folder}" for context, folder in contexts.items()), STAND_INS)


def _build(target: str, name: str, *arguments: str | Path) -> None:
    podman("build", "--layers", "--pull-never", "--isolation=chroot", f"--target={target}", f"--tag={name}", *arguments)


def _bootstrap_debian() -> Path:
    debian = CACHE / "debian"
    if not debian.exists():
        partial = CACHE / "debian.partial"
        shutil.rmtree(partial, ignore_errors=True)
        command = ["debootstrap", "--variant=minbase", "--include=ca-certificates", "bookworm", partial]
        subprocess.run(["unshare", "--mount", *command], env=tool_environment(), check=True)
        for package in partial.glob("var/cache/apt/archives/*.deb"):
            package.unlink()
        partial.rename(debian)
    return debian


def _fetch_python() -> Path:
    """Return a folder with the images' Python, made to run from /usr/local. Debian's own is too old."""
    version = (ROOT / ".python-version").read_text().strip()
    folder = CACHE / f"python-{version}"
    if not folder.exists():
        create = ["micromamba", "create", "-qy", "--always-copy", "--relocate-prefix=/usr/local", "-p", folder, "-c", "conda-forge"]
        subprocess.run([*create, f"python={version}", "pip"], check=True)
    return folder


def _mount_pip_settings() -> list[str]:
    """Return the options that let a build find packages where this machine's pip does. Podman passes on proxies by itself."""
    listing = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)
    settings = {}
    for section in ("global", "install", ":env:"):  # the last one wins
        for name, value in re.findall(rf"^{section}\.([\w-]+)=(.*)", listing, re.MULTILINE):
            if name in PIP_SETTINGS:  # an index on disk may link to any folder, so we cannot mount it
                settings[name] = [word for word in ast.literal_eval(value).split() if not word.startswith("file:")]
    file = CACHE / "pip.conf"
    file.write_text("[global]\n" + "".join(f"{name} = {' '.join(words)}\n" for name, words in settings.items()))
    paths = [word for words in settings.values() for word in words if word.startswith("/") and Path(word).exists()]
    return [f"--volume={file}:/etc/pip.conf:ro", *(f"--volume={path}:{path}:ro" for path in paths)]
