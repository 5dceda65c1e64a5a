"""Patches of Python itself, and the private names with which a launcher finds out whether it can
fork.
"""

from keepstep.patches.patch import LibraryPatch

IMPORT_ORDER = LibraryPatch(
    "python.import_order",
    "notice that a script sets a variable which a preloaded library has already read",
    {"builtins": "__import__", "importlib": "import_module"},
)
VARIABLE_READS = LibraryPatch(
    "python.variable_reads",
    "see which variables and arguments a library reads at import",
    {"environ": "__getitem__ __iter__", "sys": "argv"},
)
# The public ``run_module`` runs the code in another namespace than ``__main__``, and takes it away
# before exit handlers run.
RUN_MODULE = LibraryPatch(
    "python.run_module",
    "run `python -m` in a fork of the launcher",
    {"runpy": "_run_module_as_main"},
)
EXIT_CODE = LibraryPatch(
    "python.exit_code",
    "see the exit code of a training below a shell script",
    {"sys": "exit _getframe", "os": "_exit", "builtins": "exit quit"},
)
TORCH_STARTED = LibraryPatch(
    "torch.started_device",
    "see that an import has started PyTorch's accelerator",
    {"torch": "cuda._is_in_bad_fork"},
)
JAX_STARTED = LibraryPatch(
    "jax.started_device",
    "see that an import has started JAX's devices",
    {"jax": "_src.xla_bridge.backends_are_initialized"},
)
TENSORFLOW_STARTED = LibraryPatch(
    "tensorflow.started_device",
    "see that an import has started TensorFlow's devices",
    {"Context": "_initialized"},
)
