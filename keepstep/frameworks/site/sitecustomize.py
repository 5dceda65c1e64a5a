"""Runs KeepStep's hooks right after a process of a job has imported a library.

A new interpreter finds this file on its path. It imports no library itself, because the script may
set variables first. A job may start any interpreter, so this file runs on Python 3.6.
"""

import atexit
import os
import sys
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, PathFinder, SourceFileLoader

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

FOLDER = os.path.dirname(os.path.abspath(__file__))
CALLBACKS_VARIABLE = "KEEPSTEP_CALLBACKS"  # "0": no trainer gets KeepStep's callback unasked
FOLDER_VARIABLE = "KEEPSTEP_SITE"
JOB_VARIABLE = "KEEPSTEP_JOB_ID"
PYTHON_VARIABLE = "KEEPSTEP_PYTHON"  # the job's own interpreter
# Only `keepstep launch` sets this. It names the log of what the script depends on.
READS_VARIABLE = "KEEPSTEP_READS"
SEED_VARIABLE = "KEEPSTEP_SEED"
# The packages that a rank needs. Each variable has the ABI tag of the job's own interpreter, a
# colon, and the folder in which that finds the package.
PACKAGE_VARIABLES = {"numpy": "KEEPSTEP_NUMPY", "xxhash": "KEEPSTEP_XXHASH"}
# Only the rank's own process gets the seed, so that the runs of a shell loop differ.
RANK_PID_VARIABLE = "KEEPSTEP_RANK_PID"
# The function that seeds each module's global generator. Keras takes its seeds from ``random``.
# TensorFlow gets no global seed, because each epoch of some pipelines would then be the same.
SEED_FUNCTIONS = {"random": "seed", "numpy.random": "seed", "torch": "manual_seed"}
# For a .pth file, with which an interpreter finds this file even if a script has replaced
# PYTHONPATH.
PATH_LINE = (
    f'import os, sys; "{FOLDER_VARIABLE}" in os.environ '
    f'and sys.path.insert(0, os.environ["{FOLDER_VARIABLE}"])\n'
)


class LibraryHook:
    """A hook to run after a library's import.

    ``target``: a module to import. After a colon may follow its function that takes the library's
    module. ``purpose``: a phrase that can follow "KeepStep cannot". ``trains``: for a hook that
    adds a callback, "Class.method" in the module.
    """

    def __init__(self, target: str, purpose: str = "add its callback", trains: str = "") -> None:
        self.target = target
        self.purpose = purpose
        self.trains = trains


_SAME_RUN = "continue the tracker's run after a restart"
_OWN_PROCESS = "make the launch tool start only this rank's process"
_SAME_CONFIG = "let LightningCLI replace the configuration file of its first start"
HOOKS = {
    "jax": LibraryHook("keepstep.frameworks.jax.distributed", "tell JAX where the other ranks are"),
    "torch": LibraryHook(
        "keepstep.frameworks.pytorch.process_groups",
        "count steps or keep other users out of process groups",
    ),
    "transformers.trainer": LibraryHook(
        "keepstep.integrations.transformers.entry:hook_trainer", trains="Trainer.train"
    ),
    "lightning.pytorch.trainer.trainer": LibraryHook(
        "keepstep.integrations.lightning.entry:hook_lightning", trains="Trainer.fit"
    ),
    "pytorch_lightning.trainer.trainer": LibraryHook(
        "keepstep.integrations.lightning.entry:hook_lightning", trains="Trainer.fit"
    ),
    "lightning.pytorch.cli": LibraryHook(
        "keepstep.integrations.lightning.entry:hook_cli", _SAME_CONFIG
    ),
    "pytorch_lightning.cli": LibraryHook(
        "keepstep.integrations.lightning.entry:hook_cli", _SAME_CONFIG
    ),
    "torch.distributed.rendezvous": LibraryHook(
        "keepstep.launcher.launch_tools:hook_rendezvous",
        "keep the script's own process groups apart from the job's",
    ),
    "torch.distributed.distributed_c10d": LibraryHook(
        "keepstep.launcher.group_claims:hook_process_groups",
        "refuse a second training with the same ranks",
    ),
    "torch.distributed.launcher.api": LibraryHook(
        "keepstep.launcher.launch_tools:hook_torchrun", _OWN_PROCESS
    ),
    "accelerate.commands.launch": LibraryHook(
        "keepstep.launcher.launch_tools:hook_accelerate", _OWN_PROCESS
    ),
    "deepspeed.launcher.runner": LibraryHook(
        "keepstep.launcher.launch_tools:hook_deepspeed", _OWN_PROCESS
    ),
    "keras": LibraryHook("keepstep.integrations.keras.entry:hook_keras", trains="Model.fit"),
    "tf_keras": LibraryHook("keepstep.integrations.keras.entry:hook_keras", trains="Model.fit"),
    "wandb": LibraryHook("keepstep.integrations.trackers:hook_wandb", _SAME_RUN),
    "mlflow.tracking.client": LibraryHook("keepstep.integrations.trackers:hook_mlflow", _SAME_RUN),
    "lightning.pytorch.loggers.csv_logs": LibraryHook(
        "keepstep.integrations.lightning.csv_logs:hook_csv_logger", _SAME_RUN
    ),
    "pytorch_lightning.loggers.csv_logs": LibraryHook(
        "keepstep.integrations.lightning.csv_logs:hook_csv_logger", _SAME_RUN
    ),
}
_MULTIPROCESSING = "multiprocessing.process"
_WATCHED = [*SEED_FUNCTIONS, *HOOKS, _MULTIPROCESSING]
_OLDEST_PYTHON = (3, 10)
_ABI_TAG = EXTENSION_SUFFIXES[0]  # such as ".cpython-312-x86_64-linux-gnu.so"
_STEP_DOWN = """import sys
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from keepstep.run.step_down import step_down
step_down(ProtectionReport(ProtectionLevel.NONE, *sys.argv[1:]))"""


def install_hooks(arguments: "Sequence[str]" = ()) -> None:
    """Hook and seed the libraries that are loaded now, and the others after their import.

    ``arguments``: those of a new interpreter. A shell script may have chosen them.
    """
    is_recorded = READS_VARIABLE in os.environ and os.environ.get("KEEPSTEP_RANK") == "0"
    if is_recorded and sys.version_info >= _OLDEST_PYTHON:
        inputs = import_module("keepstep.common.script_inputs")
        inputs.record_inputs(os.environ[READS_VARIABLE], arguments)
    atexit.register(_report_crash)
    loaded = [name for name in _WATCHED if sys.modules.get(name)]
    sys.meta_path.insert(0, _LibraryFinder())
    for name in loaded:
        _prepare_library(name, sys.modules[name])


def export_hooks() -> None:
    """Make each interpreter that this process starts run this file, and find what a rank needs."""
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (FOLDER, os.environ.get("PYTHONPATH"))))
    os.environ[FOLDER_VARIABLE] = FOLDER
    os.environ[PYTHON_VARIABLE] = sys.executable
    for name, variable in PACKAGE_VARIABLES.items():
        package = import_module("importlib.util").find_spec(name)
        if package and package.origin:
            folder = os.path.dirname(os.path.dirname(package.origin))
            os.environ[variable] = f"{_ABI_TAG}:{folder}"


def _prepare_library(name: str, library: "Any") -> None:
    """Seed an imported library, so that each start of the rank draws alike, and run its hook."""
    is_rank = os.environ.get(RANK_PID_VARIABLE) == str(os.getpid())
    if name in SEED_FUNCTIONS and is_rank and SEED_VARIABLE in os.environ:
        set_seed = getattr(library, SEED_FUNCTIONS[name], None)
        if set_seed:  # it may be the script's own module of that name
            set_seed(int(os.environ[SEED_VARIABLE]))
    if name in HOOKS:
        _run_hook(HOOKS[name], library)
    if name == _MULTIPROCESSING and JOB_VARIABLE in os.environ:
        # A killed rank leaves its loader's semaphores in /dev/shm. When the job leaves a node,
        # KeepStep removes the files there that have the job's id in their name.
        library.current_process()._config["semprefix"] = f"/{os.environ[JOB_VARIABLE]}"


def _run_hook(hook: LibraryHook, library: "Any") -> None:
    """Run the hook for an imported library. If it fails, warn instead of failing the import."""
    # Only hooks that add a callback to a trainer have ``trains``. The user can turn those off.
    if hook.trains and os.environ.get(CALLBACKS_VARIABLE) == "0":
        return
    # The remedy depends on how far we get.
    remedy = "Run the script with Python 3.10 or newer, and install numpy and xxhash there"
    try:
        _check_interpreter(takes_snapshots=bool(hook.trains))
        remedy = "Use a version of the library that KeepStep supports"
        module, _, function = hook.target.partition(":")
        hook_module = import_module(module)
        if function:
            getattr(hook_module, function)(library)
    except Exception as error:
        reason = (
            f"KeepStep cannot {hook.purpose}, because its hook for {library.__name__} failed in "
            f"{sys.executable}: {error!r}"
        )
        # Without its callback, a trainer gets no snapshots. The job learns that if the trainer
        # really trains. For any other hook, warn now.
        if not _step_down_at_training(library, hook.trains, reason, remedy):
            print(f"keepstep: {reason}. {remedy}", file=sys.stderr, flush=True)


def _check_interpreter(takes_snapshots: bool) -> None:
    """Raise ImportError if KeepStep cannot run here.

    Callbacks load when training begins, which is too late to find that out.
    """
    if sys.version_info < _OLDEST_PYTHON:
        raise ImportError(f"Python {sys.version.split()[0]} is too old")
    if not takes_snapshots:
        return
    if "numpy" not in sys.modules and import_module("importlib.util").find_spec("numpy") is None:
        raise ImportError("No module named numpy")
    import_module("keepstep.system.xxh3")


def _step_down_at_training(library: "Any", trains: str, reason: str, remedy: str) -> bool:
    """Wrap the library's training method, so that it reports that the job gets no snapshots.

    That lowers the job's protection to "none". We wait until the method runs, because many programs
    only import the library. ``trains`` is "Class.method". Return False if we cannot wrap it.
    """
    class_name, _, method = trains.partition(".")
    trainer = vars(library).get(class_name)
    original = getattr(trainer, method, None)
    if original is None or PYTHON_VARIABLE not in os.environ:
        return False
    python = os.environ[PYTHON_VARIABLE]  # it can import KeepStep, even if this interpreter cannot

    def train(*args: "Any", **options: "Any") -> "Any":
        # This raises if the job demands more protection.
        import_module("subprocess").check_call([python, "-c", _STEP_DOWN, reason, remedy])
        return original(*args, **options)

    setattr(trainer, method, import_module("functools").wraps(original)(train))
    return True


class _HookingLoader(SourceFileLoader):
    """Loads a library's module as usual, and then runs its hook."""

    def exec_module(self, module: "Any") -> None:
        super().exec_module(module)
        _prepare_library(self.name, module)


class _LibraryFinder:
    """Gives each watched module a ``_HookingLoader``. Python's other finders still locate it."""

    is_searching = False  # our own search asks all finders, and so this one again

    def find_spec(
        self, name: str, path: object = None, target: object = None
    ) -> "ModuleSpec | None":
        """Return the spec of a watched library, with a loader that runs its hook after the import.

        Return None for any other module, which leaves it to Python's other finders.
        """
        if name not in _WATCHED or self.is_searching or name in sys.modules:
            return None
        from importlib.util import find_spec

        # ``find_spec`` asks all finders, so this flag keeps us from calling ourselves forever.
        self.is_searching = True
        try:
            spec = find_spec(name)
        finally:
            self.is_searching = False
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _HookingLoader(name, spec.loader.path)
        return spec


class _KeepStepFinder:
    """Gives KeepStep and its packages to an interpreter that lacks them, such as one that the
    job's shell script has activated. The packages work only in the same version of Python.
    """

    def __init__(self, *names: str) -> None:
        self.names = names

    def find_spec(
        self, name: str, path: object = None, target: object = None
    ) -> "ModuleSpec | None":
        if name not in self.names:
            return None
        tag, _, parent = os.environ.get(PACKAGE_VARIABLES.get(name, ""), "").partition(":")
        if tag == _ABI_TAG:
            return PathFinder.find_spec(name, [parent])
        if name != "keepstep":
            return None
        package_parent = FOLDER.rsplit(os.sep, 3)[0]  # without keepstep/frameworks/site
        return PathFinder.find_spec(name, [package_parent])


def _report_crash() -> None:
    """Tell the agent if this interpreter's exception ends a training, or is our own bug.

    If a shell script started this interpreter, the launcher sees only that script's exit code, so
    it cannot report the exception itself.
    """
    error = getattr(sys, "last_value", None)  # the uncaught exception
    if error is None or "keepstep" not in sys.modules:
        return
    import_module("keepstep.common.training_exit").record_uncaught(error)
    errors = import_module("keepstep.run.errors")
    if errors.is_crash(error):
        errors.report_crash(error)


if __name__ == "sitecustomize":
    sys.meta_path.append(_KeepStepFinder("keepstep", *PACKAGE_VARIABLES))
    if READS_VARIABLE in os.environ:  # the user's Python may have another version of KeepStep
        sys.meta_path.insert(0, _KeepStepFinder("keepstep"))
    import_module("keepstep_shell").watch_program()
    install_hooks(getattr(sys, "orig_argv", ()))
    sys.path[:] = [entry for entry in sys.path if entry != FOLDER]
    del sys.modules[__name__]
    # Import the sitecustomize that this file hides. Python ignores the error if there is none.
    import_module(__name__)
