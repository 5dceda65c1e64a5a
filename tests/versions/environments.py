"""The environments of the version matrix. Python and the CPU builds of older torch come from conda-forge, and the rest from PyPI."""

import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from uv import find_uv_bin

FOLDER = Path(f"{sys.prefix}-versions")  # delete it to get the newest releases again
AGES = ("oldest", "middle", "newest")


@dataclass(frozen=True)
class Environment:
    conda: str
    pypi: str


ENVIRONMENTS = {
    "torch-oldest": Environment(
        "python=3.10 pytorch=2.6.*=cpu_generic* numpy=1.23",
        "numpy==1.23.* transformers==4.51.0 accelerate==1.6.0 lightning==2.5.0.post0 pytorch-lightning==2.5.0.post0",
    ),
    "torch-middle": Environment(
        "python=3.12 pytorch=2.9.*=cpu_generic* numpy=2.2",
        "numpy==2.2.* transformers==4.57.6 accelerate==1.11.0 pytorch-lightning==2.5.6",
    ),
    "torch-newest": Environment("python=3.15", "torch transformers accelerate lightning"),
    "tensorflow-oldest": Environment("python=3.10", "tensorflow-cpu==2.18.0 keras==3.5.0"),
    "tensorflow-middle": Environment("python=3.12", "tensorflow-cpu==2.19.1 keras==3.9.2"),
    "tensorflow-newest": Environment("python=3.14", "tensorflow keras numpy<2.5"),  # TensorFlow 2.22 does not import with newer ones
    "jax-oldest": Environment("python=3.10", "jax==0.5.0 optax"),
    "jax-middle": Environment("python=3.12", "jax==0.8.2 optax"),
    "jax-newest": Environment("python=3.15", "jax optax"),
}


def build_environment(name: str) -> Path:
    """Return the folder of an environment, and build it unless it is up to date. Needs micromamba. Raises CalledProcessError."""
    environment = ENVIRONMENTS[name]
    folder = FOLDER / name
    stamp = folder / ".built"
    if stamp.exists() and stamp.read_text() == repr(environment):
        return folder
    shutil.rmtree(folder, ignore_errors=True)
    conda = ["micromamba", "create", "--quiet", "--yes", "--no-pyc", "--prefix", folder, "--override-channels", "--channel", "conda-forge"]
    subprocess.run([*conda, *environment.conda.split()], check=True)
    subprocess.run([find_uv_bin(), "pip", "install", "--quiet", "--python", folder / "bin/python", *environment.pypi.split()], check=True)
    stamp.write_text(repr(environment))
    return folder
