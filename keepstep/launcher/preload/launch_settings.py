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

from keepstep.accelerators.vendors import NO_GPUS
from keepstep.command.translation import (
    ACCELERATE,
    DEFAULT_CONFIG,
    BadCommand,
    LaunchCommand,
    parse_launch,
)
from keepstep.launcher.preload.side_effects import call_in_fork
from keepstep.launcher.preload.started_device import find_started_device
from keepstep.patches.launch_tools import ACCELERATE_SETTINGS
from keepstep.protocol.messages import LauncherConfig

_OURS = ("MASTER_", "KMP_", "OMP_NUM_THREADS", *NO_GPUS)  # KeepStep places the ranks


def apply_launch(config: LauncherConfig) -> str | None:
    """Check the tool in the job's command, and take over its settings.

    Return a sentence if KeepStep cannot do what it asks for.
    """
    try:
        launch = parse_launch(config.framework, config.command)
        if launch is None:
            return None
        launch.check(config.nodes, config.processes_per_node, config.gpus_per_node)
    except BadCommand as error:
        return str(error)
    if (
        launch.tool == "deepspeed"
        and config.nodes > 1
        and os.path.isfile(file := os.environ.get("DS_ENV_FILE", ".deepspeed_env"))
    ):
        return (
            f"KeepStep starts the ranks in place of deepspeed, and does not read {file}; "
            "move its variables to `env`, and remove it"
        )
    if launch.tool != ACCELERATE:
        return None
    found = (
        _ask(launch, config)
        if find_started_device()
        else call_in_fork(lambda: _ask(launch, config), "accelerate crashed")
    )  # it starts GPUs
    if isinstance(found, str):
        return found
    os.environ.update(found)
    # For DeepSpeed, it adds the working directory.
    if "PYTHONPATH" in found and sys.path[0] != os.getcwd():
        sys.path.insert(0, os.getcwd())
    return None


def _ask(launch: LaunchCommand, config: LauncherConfig) -> dict[str, str] | str:
    """Return the variables, or what is wrong."""
    try:
        with contextlib.redirect_stderr(complaints := io.StringIO()):
            return _variables(launch, config)
    except BadCommand as error:
        return str(error)
    except SystemExit:
        return (
            f"{ACCELERATE} refuses its options: "
            f"{complaints.getvalue().rpartition('error: ')[2].strip()[:500]}"
        )
    except ImportError as error:
        return f"{ACCELERATE} needs a package: {error}; add it to the job's `runtime`"
    except Exception as error:
        return f"{ACCELERATE} failed with {type(error).__name__}: {str(error)[:500]}"


def _variables(launch: LaunchCommand, config: LauncherConfig) -> dict[str, str]:
    tool: Any = import_module("accelerate.commands.launch")
    ACCELERATE_SETTINGS.check(launch=tool)
    args, found, before = (
        tool.launch_command_parser().parse_args(launch.words),
        {},
        dict(os.environ),
    )
    if args.training_script != launch.script[0]:
        raise BadCommand(
            f"KeepStep cannot tell the options of {ACCELERATE} from the script; "
            "move them into a config file"
        )
    # Another node may have other settings.
    if launch.reads_default_config() and os.path.isfile(tool.default_config_file):
        raise BadCommand(DEFAULT_CONFIG.format(f"the node's {tool.default_config_file}"))
    if not args.config_file:
        args.num_machines = config.nodes
        args.num_processes = args.num_processes or config.nodes * (
            config.gpus_per_node or config.processes_per_node
        )
    # It would test the port.
    args.main_process_ip = "127.0.0.1"
    args.main_process_port = 0
    args.machine_rank = 0
    ACCELERATE_SETTINGS.replace(
        tool,
        simple_launcher=lambda args: found.update(tool.prepare_simple_launcher_cmd_env(args)[1]),
        multi_gpu_launcher=lambda args: found.update(tool.prepare_multi_gpu_env(args)),
        deepspeed_launcher=lambda args: found.update(tool.prepare_deepspeed_cmd_env(args)[1]),
        **dict.fromkeys(
            ("tpu_launcher", "tpu_pod_launcher", "sagemaker_launcher"), lambda *_: None
        ),
    )
    tool.launch_command(args)
    if not found:
        raise BadCommand(
            f"{ACCELERATE} asks for TPUs or SageMaker, but KeepStep runs ranks on its own nodes; "
            "remove that setting"
        )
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
        for name, value in found.items()
        if before.get(name) != value and not name.startswith(_OURS)
    }


def _check_devices(args: Any, gpus: int) -> None:
    """Raise BadCommand for a setting that would silently have no effect."""
    picked = [
        getattr(args, f"deepspeed_{kind}_filter", None) for kind in ("inclusion", "exclusion")
    ]
    if any(picked) or args.gpu_ids not in (None, "all", ",".join(map(str, range(gpus)))):
        raise BadCommand(
            f"{ACCELERATE} picks GPUs, but KeepStep assigns them; "
            "remove gpu_ids and filters, and set resources.gpus_per_node"
        )
    if (
        os.environ.get("OMP_NUM_THREADS", threads := str(args.num_cpu_threads_per_process))
        != threads
    ):
        raise BadCommand(
            "KeepStep cannot apply num_cpu_threads_per_process; "
            f"set `env: {{OMP_NUM_THREADS: {threads}}}` instead"
        )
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
