"""The images of deploy/containers/Dockerfile, really built."""

import json
import secrets
import shutil
from pathlib import Path

import pytest

from tests.cluster.conftest import wait_for
from tests.kubernetes.cluster import Kubernetes
from tests.kubernetes.images import DOCKERFILE, SERVER, WORKER, PodmanError, build_target, podman
from tests.kubernetes.tools import ROOT

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(3600), pytest.mark.usefixtures("built_images")]

MAIN_PROCESS = """
import os, signal, subprocess, time
child = subprocess.Popen(["sleep", "1000"])
orphan = int(subprocess.check_output("sleep 1 & echo $!", shell=True))
while os.path.exists(f"/proc/{orphan}"):
    time.sleep(0.1)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.kill(1, signal.SIGTERM)
signal.sigwait([signal.SIGTERM])
child.kill()
print("the child ended by", signal.Signals(-child.wait()).name)
"""


def run_in_image(image: str, folder: Path, *commands: str) -> str:
    """Run commands as the steps of a build, which needs no container runtime."""
    (folder / "Dockerfile").write_text("\nRUN ".join([f"FROM {image}", *commands]))
    return podman("build", "--no-cache", "--isolation=chroot", folder)


def list_layers(image: str) -> list[str]:
    return json.loads(podman("image", "inspect", image))[0]["RootFS"]["Layers"]


@pytest.mark.parametrize("image", [SERVER, WORKER], ids=["server", "worker"])
def test_an_image_is_complete_and_compiles_nothing_when_it_starts(image: str, tmp_path: Path) -> None:
    modules = "api.server.app, workers.coordinator.actor, psycopg, s3fs, apprise" + (", torch" if image == WORKER else "")
    run_in_image(
        image,
        tmp_path,
        "test $(id -u) = 1000 && touch $HOME/file $KEEPSTEP_STATE_DIR/file",
        "pip check && keepstep up --help",
        "test -f /usr/local/lib/python3*/site-packages/keepstep-hooks.pth",
        f"python -v -c 'import {modules}' 2> imports",
        r"grep -q 'code object from .*site-packages.*\.pyc' imports && ! grep 'code object from .*site-packages.*\.py$' imports",
    )


def test_the_images_share_their_libraries_and_new_code_changes_only_the_last_layer(tmp_path: Path) -> None:
    for line in Path(f"{DOCKERFILE}.dockerignore").read_text().splitlines():
        if line.startswith("!"):
            source, target = ROOT / line[1:], tmp_path / line[1:]
            target.parent.mkdir(parents=True, exist_ok=True)
            copy = shutil.copytree if source.is_dir() else shutil.copy
            copy(source, target)
    (tmp_path / "workers/new_module.py").touch()
    build_target("worker", "localhost/changed", tmp_path)

    *libraries, torch, code = list_layers(WORKER)
    assert list_layers(SERVER)[:-1] == libraries
    *unchanged, new_code = list_layers("localhost/changed")
    assert unchanged == [*libraries, torch]
    assert new_code != code


def test_the_gpu_image_installs_its_packages_and_refuses_the_cpu_build_of_torch(tmp_path: Path) -> None:
    if "+cpu" in run_in_image(WORKER, tmp_path, "pip list"):
        with pytest.raises(PodmanError, match="AssertionError: PyTorch is a CPU build"):
            build_target("gpu", "localhost/gpu")
    else:
        build_target("gpu", "localhost/gpu")
        run_in_image("localhost/gpu", tmp_path, "keepstep up --help", "which g++ ibv_devinfo")


def test_the_init_reaps_orphans_and_signals_only_the_main_process(kubernetes: Kubernetes) -> None:
    pod = f"init-{secrets.token_hex(3)}"
    kubernetes.kubectl("run", pod, f"--image={SERVER}", "--restart=Never", "--", "python", "-c", MAIN_PROCESS)
    try:
        assert wait_for("its output", lambda: kubernetes.kubectl("logs", pod, check=False), 120) == "the child ended by SIGKILL\n"
    finally:
        kubernetes.kubectl("delete", "pod", pod, "--now")
