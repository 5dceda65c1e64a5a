"""The patches with which ranks start: of Python itself, and of tools such as torchrun."""

from keepstep.patches.patch import LibraryPatch

# -- Python, and the private names that show whether a launcher can fork

IMPORT_ORDER = LibraryPatch(
    "python.import_order",
    "notice that a script sets a variable which a preloaded library has already read",
    {"builtins": "__import__", "importlib": "import_module"},
)
VARIABLE_READS = LibraryPatch(
    "python.variable_reads",
    "see which variables and arguments a script or a library reads",
    {"environ": "__getitem__ __iter__", "sys": "argv"},
)
SCRIPT_INPUTS = LibraryPatch(
    "python.script_inputs",
    "see which modules a script imports under `keepstep launch`, and which files it opens",
    {"SourceFileLoader": "get_code", "io": "open", "builtins": "open", "os": "rename replace"},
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
    "see the exit code of a program below a shell script",
    {
        "sys": "exit _getframe",
        "os": "_exit execv execve",
        "builtins": "exit quit",
        "_signal": "getsignal",
    },
)
SEMAPHORE_NAMES = LibraryPatch(
    "python.semaphore_names",
    "remove the semaphores that killed ranks leave in /dev/shm",
    {"Process": "_config"},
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


# -- torchrun, `accelerate launch` and `deepspeed`

TORCHRUN = LibraryPatch(
    "torch.nested_launch",
    "take the place of a torchrun that the job's command starts",
    {"api": "launch_agent(config, entrypoint, args) ChildFailedError"},
)
OWN_STORE = LibraryPatch(
    "torch.own_store",
    "keep the process groups of a script's own launches apart from the job's",
    {"rendezvous": "_create_c10d_store(hostname, port)"},
)
ACCELERATE_SETTINGS = LibraryPatch(
    "accelerate.launch_settings",
    "give ranks the settings of `accelerate launch`",
    {
        "launch": """launch_command launch_command_parser default_config_file simple_launcher
            multi_gpu_launcher deepspeed_launcher prepare_simple_launcher_cmd_env
            prepare_multi_gpu_env prepare_deepspeed_cmd_env"""
    },
)
ACCELERATE_LAUNCH = LibraryPatch(
    "accelerate.nested_launch",
    "take the place of an `accelerate launch` that the job's command starts",
    {"launch": "simple_launcher(args) prepare_simple_launcher_cmd_env(args)"},
)
DEEPSPEED_LAUNCH = LibraryPatch(
    "deepspeed.nested_launch",
    "take the place of a `deepspeed` that the job's command starts",
    {"runner": "main(args)"},
)
GROUP_CLAIMS = LibraryPatch(
    "torch.group_claims",
    "refuse a second training with the same ranks",
    {"c10d": "_new_process_group_helper(group_size, group_rank) is_initialized"},
)
