"""``make gpu``: each framework's example survives a kill on a GPU, with the weights of an undisturbed run.

The examples use dropout, so this needs snapshots of device memory and of CUDA's random state. PyTorch uses NCCL with one rank.
The ``cpu`` cases run the same steps, to keep this test working where there is no GPU.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.conftest import KEEPSTEP, Job, Server, kill, running_server, weights_hash

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.timeout(900)]

DETERMINISTIC = {"CUBLAS_WORKSPACE_CONFIG": ":4096:8", "XLA_FLAGS": "--xla_gpu_deterministic_ops=true"}
# Framework -> the example's folder, setup code, an expression that is true with a GPU, and the packages to install.
FRAMEWORKS = {
    "pytorch": (".", "import torch; torch.use_deterministic_algorithms(True)", "torch.cuda.is_available()", "a CUDA build of torch"),
    "tensorflow": ("with_tensorflow", "import tensorflow as tf", "bool(tf.config.list_logical_devices('GPU'))", "tensorflow[and-cuda]"),
    "jax": ("with_jax", "import jax", "jax.default_backend() == 'gpu'", "jax[cuda12]"),
}


def skip_without_gpu(framework: str) -> None:
    _, before, has_gpu, package = FRAMEWORKS[framework]
    if shutil.which("nvidia-smi") is None:
        pytest.skip("this machine has no NVIDIA GPU: nvidia-smi is not on the PATH")
    if subprocess.run([sys.executable, "-c", f"{before}; assert {has_gpu}"], check=False).returncode:
        pytest.skip(f"{framework} sees no GPU. Install {package} into {sys.prefix}")


def example(server: Server, framework: str, gpus: int) -> Job:
    folder, before, has_gpu, _ = FRAMEWORKS[framework]
    train = f"import runpy, sys; sys.path.insert(0, '{folder}'); runpy.run_path('{folder}/train.py', run_name='__main__')"
    command = ["python", "-c", f"{before}; {train}; print('gpu', {has_gpu})", "--steps", "5000" if gpus else "300", "--sample", "1"]
    resources = {"nodes": 1, "gpus_per_node": gpus}
    return server.submit_example("char_lm", command, framework=framework, resources=resources, checkpoint={"snapshot_every_steps": 1})


@pytest.mark.parametrize(
    ("framework", "gpus"), [*(pytest.param(name, 1, id=f"{name}-cuda") for name in FRAMEWORKS), pytest.param("pytorch", 0, id="cpu")]
)
def test_the_example_survives_a_kill(tmp_path: Path, framework: str, gpus: int) -> None:
    if gpus:
        skip_without_gpu(framework)
    with running_server(tmp_path, nodes=1, gpus=gpus, **DETERMINISTIC) as server:
        job = example(server, framework, gpus)
        job.wait_step(10, 300)
        kill(job.pid(0))
        assert job.wait_recovered(1, 120)["lost_steps"] <= 2
        assert job.wait(300)["state"] == "SUCCEEDED"
        assert f"gpu {bool(gpus)}" in job.log(0)
        assert framework != "pytorch" or job.log(0).count(f"device={'cuda:0' if gpus else 'cpu'}") == 2
        undisturbed = example(server, framework, gpus)
        assert (undisturbed.wait(300)["state"], undisturbed.items("incidents")) == ("SUCCEEDED", [])
        assert weights_hash(job) == weights_hash(undisturbed)
        job.assert_nothing_left()


def test_the_doctor_passes_on_cuda() -> None:
    skip_without_gpu("pytorch")
    done = subprocess.run([KEEPSTEP, "doctor", "--gpu"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
