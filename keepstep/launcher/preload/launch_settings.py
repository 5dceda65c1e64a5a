"""Gives a launcher the variables that `accelerate launch` would give its ranks.

The job's own accelerate reads the options and the config file. We only replace its last step, which
starts the processes.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
from dataclasses import replace
from importlib import import_module
from typing import Any

from keepstep.launcher.command.command_line import (
    ACCELERATE,
    DEFAULT_CONFIG,
    BadCommand,
    LaunchCommand,
    parse_launch,
)
from keepstep.launcher.preload.side_effects import call_in_fork, find_started_device
from keepstep.patches.launching import ACCELERATE_SETTINGS
from keepstep.protocol.messages import LauncherConfig
from keepstep.system.accelerators.vendors import NO_GPUS

_SET_BY_KEEPSTEP = ("MASTER_", "KMP_", "OMP_NUM_THREADS", *NO_GPUS)  # KeepStep places the ranks


def apply_launch(config: LauncherConfig) -> str | None:
    """Check the launch tool in the job's command, and apply its settings to this process.

    Return None, or a message for the user if KeepStep cannot do what the command asks for.
    """
    try:
        launch = parse_launch(config.framework, config.command)
        if launch is None:
            return None
        launch.check(config.nodes, config.processes_per_node, config.gpus_per_node)
    except BadCommand as error:
        return str(error)
    deepspeed_env_file = os.environ.get("DS_ENV_FILE", ".deepspeed_env")
    if launch.tool == "deepspeed" and config.nodes > 1 and os.path.isfile(deepspeed_env_file):
        return (
            "KeepStep starts the ranks in place of deepspeed, and does not read "
            f"{deepspeed_env_file}; move its variables to `env`, and remove it"
        )
    # The other tools need only the checks above.
    if launch.tool != ACCELERATE:
        return None
    # accelerate initializes the GPU driver, and ranks that fork from this process could then not
    # use the GPUs. So ask it in a temporary fork, unless a device is initialized here anyway.
    if find_started_device():
        variables_or_problem = _ask_accelerate(launch, config)
    else:
        variables_or_problem = call_in_fork(
            lambda: _ask_accelerate(launch, config), crashed="accelerate crashed"
        )
    if isinstance(variables_or_problem, str):
        return variables_or_problem
    os.environ.update(variables_or_problem)
    # For DeepSpeed, accelerate adds the working directory to PYTHONPATH.
    if "PYTHONPATH" in variables_or_problem and sys.path[0] != os.getcwd():
        sys.path.insert(0, os.getcwd())
    return None


def _ask_accelerate(launch: LaunchCommand, config: LauncherConfig) -> dict[str, str] | str:
    """Return the variables that `accelerate launch` would set, or a message about what is wrong."""
    complaints = io.StringIO()
    try:
        with contextlib.redirect_stderr(complaints):
            return _collect_accelerate_variables(launch, config)
    except BadCommand as error:
        return str(error)
    except SystemExit:  # argparse has printed its error
        return (
            f"{ACCELERATE} refuses its options: "
            f"{complaints.getvalue().rpartition('error: ')[2].strip()[:500]}"
        )
    except ImportError as error:
        return f"{ACCELERATE} needs a package: {error}; add it to the job's `runtime`"
    except Exception as error:
        return f"{ACCELERATE} failed with {type(error).__name__}: {str(error)[:500]}"


def _collect_accelerate_variables(launch: LaunchCommand, config: LauncherConfig) -> dict[str, str]:
    """Run `accelerate launch` without starting processes, and return the variables that it adds.

    Raises BadCommand, and whatever accelerate raises.
    """
    tool: Any = import_module("accelerate.commands.launch")
    # Raise if this version of accelerate lacks a function that we call or replace.
    ACCELERATE_SETTINGS.check(launch=tool)
    args = tool.launch_command_parser().parse_args(launch.words)
    environment_before = dict(os.environ)
    # Our own parser has chosen the script that the ranks run, so accelerate must agree.
    if args.training_script != launch.script[0]:
        raise BadCommand(
            f"KeepStep cannot tell the options of {ACCELERATE} from the script; "
            "move them into a config file"
        )
    # Refuse this node's default config, because another node may have other settings.
    if launch.reads_default_config() and os.path.isfile(tool.default_config_file):
        raise BadCommand(DEFAULT_CONFIG.format(f"the node's {tool.default_config_file}"))
    # Without a config file, fill in the counts from the job's resources.
    if not args.config_file:
        args.num_machines = config.nodes
        args.num_processes = args.num_processes or config.nodes * (
            config.gpus_per_node or config.processes_per_node
        )
    # Otherwise accelerate would test whether the user's port is free.
    args.main_process_ip = "127.0.0.1"
    args.main_process_port = 0
    args.machine_rank = 0
    variables = _capture_launch_environment(tool, args)
    if not variables:
        raise BadCommand(
            f"{ACCELERATE} asks for TPUs or SageMaker, but KeepStep runs ranks on its own nodes; "
            "remove that setting"
        )
    # accelerate has now merged its config file into ``args``, so check the counts again.
    counts = {"num_machines": str(args.num_machines), "num_processes": str(args.num_processes)}
    try:
        replace(launch, options=counts).check(
            config.nodes, config.processes_per_node, config.gpus_per_node
        )
    except BadCommand as error:
        raise BadCommand(
            f"{error}. --num_processes and --num_machines override its config file"
        ) from None
    _check_devices(args, config.gpus_per_node)
    return {
        name: value
        for name, value in variables.items()
        if environment_before.get(name) != value and not name.startswith(_SET_BY_KEEPSTEP)
    }


def _capture_launch_environment(tool: Any, args: Any) -> dict[str, str]:
    """Run accelerate's launch command, and return the environment that it would give its ranks.

    ``tool`` is its module, whose functions that start processes we replace. The result is empty for
    TPUs and SageMaker.
    """
    env: dict[str, str] = {}
    # The functions named "cmd_env" return (command, environment).
    ACCELERATE_SETTINGS.replace(
        tool,
        simple_launcher=lambda args: env.update(tool.prepare_simple_launcher_cmd_env(args)[1]),
        multi_gpu_launcher=lambda args: env.update(tool.prepare_multi_gpu_env(args)),
        deepspeed_launcher=lambda args: env.update(tool.prepare_deepspeed_cmd_env(args)[1]),
        **dict.fromkeys(
            ("tpu_launcher", "tpu_pod_launcher", "sagemaker_launcher"), lambda *_: None
        ),
    )
    tool.launch_command(args)
    return env


def _check_devices(args: Any, gpus: int) -> None:
    """Raise BadCommand for a setting that would silently have no effect."""
    gpu_filters = [
        getattr(args, f"deepspeed_{kind}_filter", None) for kind in ("inclusion", "exclusion")
    ]
    all_gpu_ids = ",".join(map(str, range(gpus)))
    if any(gpu_filters) or args.gpu_ids not in (None, "all", all_gpu_ids):
        raise BadCommand(
            f"{ACCELERATE} picks GPUs, but KeepStep assigns them; "
            "remove gpu_ids and filters, and set resources.gpus_per_node"
        )
    # KeepStep sets OMP_NUM_THREADS itself, so accelerate's own value would not reach the ranks.
    threads = str(args.num_cpu_threads_per_process)
    if os.environ.get("OMP_NUM_THREADS", threads) != threads:
        raise BadCommand(
            "KeepStep cannot apply num_cpu_threads_per_process; "
            f"set `env: {{OMP_NUM_THREADS: {threads}}}` instead"
        )
    # In a job without GPUs, KeepStep sets ACCELERATE_USE_CPU=true, which turns FSDP and DeepSpeed
    # off. The remaining checks catch that, unless the user has asked for CPUs or it is "false".
    if gpus or args.cpu or os.environ.get("ACCELERATE_USE_CPU", "").lower() == "false":
        return
    if args.use_fsdp:
        raise BadCommand(
            f"{ACCELERATE} asks for FSDP, which accelerate turns off without GPUs; "
            "set resources.gpus_per_node"
        )
    if args.use_deepspeed and os.environ.get("DS_ACCELERATOR") != "cpu":
        raise BadCommand(
            f"{ACCELERATE} asks for DeepSpeed without GPUs; "
            "set resources.gpus_per_node, or `env: {DS_ACCELERATOR: cpu}`"
        )
