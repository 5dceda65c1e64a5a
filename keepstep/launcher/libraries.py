"""Preload the slow libraries that a program imports on top of its framework, so that restarts do not import them again.

Libraries read many variables while they are imported, such as HF_HOME. So we preload only those that the program imports before it changes
its environment or its module path. The rank imports the others itself.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
import threading
from collections.abc import Collection, Mapping

from keepstep.launcher.cold_start import READ_LATER, cold_start_reason, early_acts, own_folders
from keepstep.launcher.started_device import started_device
from keepstep.rank.program import Program

# A loaded framework -> a name that a program imports -> the module to preload. It must start no thread and open no device.
LIBRARIES = {
    "torch": {
        "accelerate": "accelerate",
        "keepstep.lightning": "keepstep.lightning",
        "keepstep.transformers": "keepstep.transformers",
        "lightning": "lightning",
        "pytorch_lightning": "pytorch_lightning",
        "transformers": "transformers",
        "transformers.Trainer": "transformers.trainer",  # transformers loads its parts on first use
        "transformers.Seq2SeqTrainer": "transformers.trainer_seq2seq",
    },
    "jax": {"flax": "flax", "flax.linen": "flax.linen", "flax.nnx": "flax.nnx", "optax": "optax"},
}
# Scripts often set these first, and none of the libraries reads them at import.
HARMLESS = {*READ_LATER, "TOKENIZERS_PARALLELISM", "WANDB_PROJECT", "CUBLAS_WORKSPACE_CONFIG", "XLA_FLAGS"}
# Modules whose ``rank_zero_only.rank`` comes from a variable at import, when the launcher does not know the rank yet.
RANK_READERS = {"lightning_utilities.core.rank_zero": "RANK", "torchmetrics.utilities.prints": "LOCAL_RANK"}
# Addresses that may hold a password, with modules that read them at import. HF_TOKEN is read later.
SECRET_READERS = {"HF_ENDPOINT": ("huggingface_hub.constants",), "MLFLOW_TRACKING_URI": ("lightning", "pytorch_lightning")}


def libraries_of(program: Program, loaded: Collection[str], environment: Mapping[str, str]) -> list[str]:
    """Return the modules to preload, in the program's order. ``loaded``: names of the launcher's modules."""
    known = {name: module for framework, row in LIBRARIES.items() if framework in loaded for name, module in row.items()}
    found: list[str] = []
    for kind, name, value, _ in early_acts(program, own_folders(program, environment)):
        if kind == "import":
            found += [module for prefix, module in known.items() if f"{value}.".startswith(f"{prefix}.")]
        elif name not in HARMLESS and not (name in environment and (kind == "default" or environment[name] == value)):
            break
    return list(dict.fromkeys(found))


def preload_libraries(program: Program, secrets: Collection[str]) -> str | None:
    """Import the program's libraries. Return why its ranks need a new interpreter, like ``cold_start_reason``; None if they can fork.

    ``secrets``: names of the job's secrets. Only ranks get their values."""
    reason = cold_start_reason(program, sys.modules, os.environ)
    if reason or not (modules := libraries_of(program, sys.modules, os.environ)):
        return reason or _missed_secret(secrets)
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # otherwise torch.cuda.is_available() breaks CUDA in forks
    threads = threading.active_count()
    for module in modules:
        if importlib.util.find_spec(module.partition(".")[0]) is None:  # the program may not need it
            continue
        try:
            importlib.import_module(module)
        except Exception as error:  # a fork would inherit the half-imported library
            return f"importing {module} in advance failed with {type(error).__name__}"
        # It may do so through an optional package that it found installed.
        if started := started_device() or (threading.active_count() > threads and "a thread"):
            return f"importing {module} starts {started}, which a fork cannot inherit"
    return _missed_secret(secrets) or cold_start_reason(program, sys.modules, os.environ)  # more modules are loaded now


def _missed_secret(names: Collection[str]) -> str | None:
    for name in names:
        for module in sys.modules.keys() & SECRET_READERS.get(name, ()):
            return f"{module} reads the secret {name} at import; if it holds no password, move it from `secrets` to `env`"
    return None


def set_library_ranks() -> None:
    """Give preloaded libraries the rank of this process."""
    for module, variable in RANK_READERS.items():
        if (decorator := getattr(sys.modules.get(module), "rank_zero_only", None)) is not None:
            decorator.rank = int(os.environ.get(variable, "0"))
