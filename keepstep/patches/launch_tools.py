"""Patches of the tools that start ranks: torchrun, `accelerate launch` and `deepspeed`."""

from keepstep.patches.patch import LibraryPatch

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
