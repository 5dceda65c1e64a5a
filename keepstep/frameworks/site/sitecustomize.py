"""Loads KeepStep's hooks right after a rank has imported its framework or a tracker. A new interpreter finds this file on PYTHONPATH.

It must not import the framework itself, because the script may set variables first.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec
from types import ModuleType

_TRAINERS = "keepstep.frameworks.trainers.automatic"
_LIGHTNING = ("lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer")
# By module: our module to import after it, a function there that takes it, and what goes wrong without them.
_HOOKS = {
    "jax": ("keepstep.frameworks.jax.group", "", "JAX cannot find the other ranks by itself"),
    "torch": ("keepstep.frameworks.pytorch.group", "", "Other users could connect to the process groups of this program"),
    "transformers.trainer": (_TRAINERS, "hook_transformers", "The training state will not be saved"),
    **dict.fromkeys(_LIGHTNING, (_TRAINERS, "hook_lightning", "The training state will not be saved")),
}
_MODULES = {"jax": ("jax",), "pytorch": ("torch",), "transformers": ("torch", "transformers.trainer"), "lightning": ("torch", *_LIGHTNING)}
# By module: our module in ``trackers``, and the function there that takes it.
_TRACKERS = {
    "wandb": ("wandb", "hook"),
    "mlflow.tracking.client": ("mlflow", "hook"),
    "transformers.integrations.integration_utils": ("tensorboard", "hook_transformers"),
    **dict.fromkeys(("torch.utils.tensorboard.writer", "tensorboardX.writer"), ("tensorboard", "hook_writer")),
    **dict.fromkeys(("lightning.fabric.loggers.tensorboard", "lightning_fabric.loggers.tensorboard"), ("tensorboard", "hook_lightning")),
}


def install(framework: "str | None") -> None:
    """Hook the modules of the trackers, and of the framework unless it is None: loaded ones now, and the others after their import."""
    names = (*_TRACKERS, *(() if framework is None else _MODULES.get(framework, _MODULES["jax"])))
    for name in sys.modules.keys() & names:
        _hook(name)
    sys.meta_path.insert(0, _Finder(names))


def _hook_tracker(name: str) -> None:
    ours, function = _TRACKERS[name]
    try:
        getattr(import_module(f"keepstep.frameworks.trackers.{ours}"), function)(sys.modules[name])
    except (ImportError, AttributeError) as error:
        print(f"keepstep: A restart will begin a new run in {ours} ({error}). Give the run a fixed id or folder", file=sys.stderr)


def _hook(name: str) -> None:
    if name in _TRACKERS:
        _hook_tracker(name)
        return
    ours, function, consequence = _HOOKS[name]
    try:
        hooks = import_module(ours)
    except ImportError as error:
        extra = name.partition(".")[0].removeprefix("pytorch_")
        print(f"keepstep: {consequence} ({error}). Install keepstep[{extra}] in {sys.prefix}", file=sys.stderr)
        return
    if function:
        getattr(hooks, function)(sys.modules[name])


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _hook(self.name)


class _Finder:
    def __init__(self, names: "tuple[str, ...]") -> None:
        self.names, self.searching = names, False

    def find_spec(self, name: str, path: object = None, target: object = None) -> "ModuleSpec | None":
        if name not in self.names or self.searching:
            return None
        self.searching = True
        try:
            spec = find_spec(name)
        finally:
            self.searching = False
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(name, spec.loader.path)
        return spec


if __name__ == "sitecustomize":
    install(os.environ.get("KEEPSTEP_FRAMEWORK", ""))
    sys.path.remove(os.path.dirname(__file__))
    del sys.modules[__name__]
    import_module(__name__)  # the one that this file hides; Python ignores the error if there is none
