"""Loads KeepStep's hooks right after a new interpreter has imported its job's framework. Python finds this file through PYTHONPATH.

It must not import the framework itself, because the script may set variables first.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec
from types import ModuleType

# By framework: its module, the module with our hooks, and what goes wrong without them.
_HOOKS = {
    "jax": ("jax", "keepstep.frameworks.jax.group", "JAX cannot find the other ranks by itself"),
    "pytorch": ("torch", "keepstep.frameworks.pytorch.group", "Other users could connect to the process groups of this program"),
}
_MODULE, _HOOK, _CONSEQUENCE = _HOOKS.get(os.environ.get("KEEPSTEP_FRAMEWORK", ""), _HOOKS["jax"])


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        try:
            import_module(_HOOK)
        except ImportError as error:
            print(f"keepstep: {_CONSEQUENCE} ({error}). Install keepstep[{_MODULE}] in {sys.prefix}", file=sys.stderr)


class _Finder:
    searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> "ModuleSpec | None":
        if name != _MODULE or self.searching:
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
    sys.meta_path.insert(0, _Finder())
    sys.path.remove(os.path.dirname(__file__))
    del sys.modules[__name__]
    import_module(__name__)  # the one that this file hides; Python ignores the error if there is none
