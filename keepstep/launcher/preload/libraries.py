"""Preload the known libraries that a program imports on top of its framework, so that restarts do
not import them again.

We watch each import, and leave a library to the ranks if a fork would get it wrong. Libraries also
read many variables while they are imported, such as HF_HOME. We record those, so that a rank can
notice if its program changes one.
"""

from __future__ import annotations

import importlib
import os
import random
import sys
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from itertools import chain, groupby
from pathlib import Path

from keepstep.frameworks.registry import BASES
from keepstep.launcher.command.import_scan import ImportScan
from keepstep.launcher.command.program import PythonProgram
from keepstep.launcher.preload.cold_start import find_shadowed_module, program_folders
from keepstep.launcher.preload.side_effects import (
    call_in_fork,
    find_started_device,
    record_environment_reads,
)

# The libraries that we may preload, by their framework's module.
PRELOADABLE_BY_FRAMEWORK = {
    row.module: row.preloadable for row in BASES.values() if row.module and row.preloadable
}
# Modules that a library imports only when it is used. DeepSpeed's optimizers call torch.compile,
# which imports for seconds.
USED_LATER = {
    "transformers.trainer": ("deepspeed", "keepstep.transformers"),
    "deepspeed": ("torch._inductor.compile_fx", "torch._dynamo.repro.after_dynamo"),
}
# On CPUs, `deepspeed.initialize` first probes compilers for over a second. On GPUs it does not, and
# the probe would query the device.
DEEPSPEED_PROBE = "deepspeed.ops.__compatible_ops__"
PATCH_LATER_IMPORTS = {"unsloth", "comet_ml", "gevent", "eventlet"}
# Prefixes of the variables that only ranks get.
RANK_VARIABLE_PREFIXES = (
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD",
    "NODE_RANK",
    "GROUP_",
    "ROLE_",
    "MASTER_",
    "TORCHELASTIC_",
    "KEEPSTEP_SHM",
)
# Modules whose ``rank_zero_only.rank`` comes from a variable at import. We correct it in each rank.
RANK_READERS = {
    **dict.fromkeys(
        ("lightning.fabric.utilities.rank_zero", "lightning_fabric.utilities.rank_zero"), "RANK"
    ),
    "torchmetrics.utilities.prints": "LOCAL_RANK",
}
# Reads that we cannot watch, by prefix: the framework's own import may load the first module, and
# the second scans all variables.
SECRET_READERS = {"HF_ENDPOINT": "huggingface_hub.constants", "FSSPEC_": "fsspec.config"}
# Generators that an import seeds from the system. They name cache files and runs, so no two
# processes may share their state.
GENERATORS = {
    "datasets.fingerprint": "fingerprint_rng",
    "wandb.sdk.lib.runid": "_random",
    "sympy.core.random": "rng",
}
# By preloaded name: the variables that its import has read in this process.
VARIABLES_READ_BY_IMPORT: dict[str, set[str]] = {}
_SECRET_READ_TEMPLATE = (
    "{} reads the secret {} at import; if it holds no password, move it from `secrets` to `env`"
)


class UnsafeImportError(Exception):
    """This process has imported a library that its forks must not inherit."""


def find_libraries(
    program: PythonProgram,
    loaded: Collection[str],
    environment: Mapping[str, str],
    implied: Sequence[str] = (),
) -> list[str]:
    """Return the dotted names to preload, in the program's order.

    The list ends where the program imports a library that patches later imports. ``loaded``: the
    modules that the launcher has imported, which tell us the framework. ``implied``: modules that
    training imports even if the program does not.
    """
    preloadable = {
        name
        for framework, names in PRELOADABLE_BY_FRAMEWORK.items()
        if framework in loaded
        for name in names
    }
    if not preloadable:
        return []
    top_level_imports: list[str] = []
    late_imports: list[str] = []
    folders = program_folders(program, environment)
    imports = list(ImportScan(folders).read_program(program))
    # With `python -m library.tool`, that module must not run here, so we take what it imports.
    if not imports and (file := _find_installed_main_file(program, preloadable)):
        top_level_imports = [_library_of(program.argv[0])]
        imports = list(ImportScan(folders).read_file(file))
    for found in imports:
        # An import inside a function may run after this one, even if it comes first in the source.
        if found.package in PATCH_LATER_IMPORTS:
            return list(dict.fromkeys(top_level_imports))
        if _library_of(found.module) in preloadable:
            (late_imports if found.is_late else top_level_imports).append(found.module)
    names = top_level_imports + late_imports
    if names:  # otherwise we have not read the code that trains
        names += implied
    return list(dict.fromkeys(names))


def _find_installed_main_file(program: PythonProgram, libraries: Collection[str]) -> Path | None:
    """Return the file that ``python -m`` runs, if it belongs to one of ``libraries``."""
    package, *submodules = program.argv[0].split(".")
    if program.kind != "module" or package not in libraries:
        return None
    spec = find_spec(package)
    if spec is None:
        return None
    for folder in spec.submodule_search_locations or ():
        path = Path(folder, *submodules)
        for file in (path / "__main__.py", path.with_suffix(".py")):
            if file.is_file():
                return file
    return None


def _library_of(name: str) -> str:
    """Return the top-level package of a dotted name. Each ``keepstep.X`` is its own library."""
    depth = 2 if name.startswith("keepstep.") else 1
    return ".".join(name.split(".")[:depth])


def preload_libraries(
    program: PythonProgram, names: Sequence[str], secrets: Collection[str], careful: bool
) -> dict[str, str]:
    """Import ``names``, the result of ``find_libraries``, and return the libraries left out.

    Each has the reason why the ranks must import it themselves. ``secrets``: names of the job's
    secrets. ``careful``: try each library in a fork first. Raises UnsafeImportError if an import
    has made this process unfit for forking.
    """
    left_to_ranks: dict[str, str] = {}
    sys.argv = list(program.argv)  # torchtitan, for one, takes its arguments at import
    # Import one library at a time. Then add what the loaded ones would import on first use.
    for library, group in chain(
        groupby(names, _library_of), groupby(_find_deferred_imports(), _library_of)
    ):
        if library in left_to_ranks or find_spec(library) is None:  # the program may not need it
            continue
        # Otherwise torch.cuda.is_available() breaks CUDA in forks.
        os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
        load = partial(
            _import_and_check, list(group), program_folders(program, os.environ), secrets
        )
        # ``load`` returns why forks cannot inherit the library, or None. After a failed trial in a
        # fork, this process is still clean. After a failure here, it is not.
        if careful and (reason := call_in_fork(load, "it crashes or hangs when preloaded")):
            left_to_ranks[library] = reason
        elif reason := load():
            raise UnsafeImportError(f"{library} cannot be preloaded: {reason}")
    # Give each fork new seeds for the generators that these imports have created.
    for module, name in GENERATORS.items():
        generator = getattr(sys.modules.get(module), name, None)
        if isinstance(generator, random.Random):
            os.register_at_fork(after_in_child=generator.seed)
    return left_to_ranks


def _find_deferred_imports() -> Iterator[str]:
    """Yield the modules that the loaded libraries would import only on their first use.

    The caller imports while it iterates, so a module that we yield can add further ones.
    """
    for library, names in USED_LATER.items():
        if library in sys.modules:
            yield from names
    # This import probes compilers for over a second, which `deepspeed.initialize` would do on CPUs.
    # On GPUs, the probe is not needed and would query the device.
    if "deepspeed" in sys.modules and os.environ.get("DS_ACCELERATOR") == "cpu":
        yield DEEPSPEED_PROBE


def _import_and_check(names: list[str], folders: list[str], secrets: Collection[str]) -> str | None:
    """Import ``names``, which belong to one library, and check that forks can inherit it.

    Return None if they can, and otherwise the reason as a clause. ``folders`` have the program's
    own modules.
    """
    threads_before = threading.active_count()
    library = _library_of(names[0])
    loaded_rank_readers = RANK_READERS.keys() & sys.modules.keys()
    read_variables: set[str] = set()
    try:
        for name in (library, *names):
            with record_environment_reads() as reads:
                _import_if_present(name)
            read_variables |= reads
            VARIABLES_READ_BY_IMPORT.setdefault(name, set()).update(reads)
    except (Exception, SystemExit) as error:  # a fork would inherit the half-imported library
        return f"its early import fails with {type(error).__name__}"
    started = find_started_device()
    if not started and threading.active_count() > threads_before:
        started = "a thread"
    if started:
        return f"it starts {started}, which a fork cannot inherit"
    # If this import has loaded one of RANK_READERS, ``set_library_ranks`` makes up for these reads.
    if RANK_READERS.keys() & sys.modules.keys() != loaded_rank_readers:
        read_variables -= {"RANK", "LOCAL_RANK"}
    # Only ranks get the secrets and variables such as RANK, so an import here has missed them.
    for variable in sorted(read_variables):
        if variable in secrets:
            return _SECRET_READ_TEMPLATE.format(library, variable)
        if variable.startswith(RANK_VARIABLE_PREFIXES) and variable not in os.environ:
            return f"{library} reads {variable} at import, which only ranks have"
    return find_missed_secret(secrets) or find_shadowed_module(folders, sys.modules)


def _import_if_present(name: str) -> None:
    """Import a module or a name in one, if it exists.

    Many libraries load their parts on first use.
    """
    parent, _, last = name.rpartition(".")
    try:
        if parent:
            __import__(parent, fromlist=[last])
        else:
            importlib.import_module(name)
    except ModuleNotFoundError as error:
        # The program may try a name from another version. Only a missing dependency is an error.
        is_name_missing = f"{name}.".startswith(f"{error.name}.")
        if not is_name_missing:
            raise


def find_missed_secret(names: Collection[str]) -> str | None:
    """Return a clause if a loaded module would have read one of these secrets at its import.

    Only ranks get the secrets, so that module has missed it.
    """
    for name in names:
        for prefix, module in SECRET_READERS.items():
            if name.startswith(prefix) and module in sys.modules:
                return _SECRET_READ_TEMPLATE.format(module, name)
    return None


def set_library_ranks() -> None:
    """Give preloaded libraries the rank of this process."""
    for module, variable in RANK_READERS.items():
        decorator = getattr(sys.modules.get(module), "rank_zero_only", None)
        if decorator is not None:
            decorator.rank = int(os.environ.get(variable, "0"))
