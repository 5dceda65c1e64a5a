"""Loads ``jax_group`` right after a new interpreter in a JAX job has imported JAX. Python finds this file through PYTHONPATH.

It must not import JAX itself, because the script may set variables first.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec
from types import ModuleType


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        try:
            import_module("keepstep.frameworks.jax_group")
        except ImportError as error:
            print(f"keepstep: JAX cannot find the other ranks by itself ({error}). Install keepstep[jax] in {sys.prefix}", file=sys.stderr)


class _Finder:
    searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> "ModuleSpec | None":
        if name != "jax" or self.searching:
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
